"""Sizes, versions and weights that are well-formed and wrong, each in a run of its own."""

from __future__ import annotations

import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from light import FIRST, events_of, layout_at, start_light
from raw_learner import ANCHOR, RawLearner, hello_body, layout_of
from zmtp import Message, RawPeer, pack

import diloco

SETTINGS = {"num_fragments": 1, "sync_every": 4, "wire_dtype": "f32", "heartbeat_timeout_s": 60}


@pytest.fixture
def joined(syncer, process, cleanup):
    """joined(setting=...): a syncer with a learner that trains, and one written by hand that has the weights."""

    def start(**settings):
        server = syncer(**SETTINGS | settings)
        start_light(process, server.endpoint)
        raw = cleanup.enter_context(RawLearner(server.endpoint, layout_at(server)))
        raw.adopt_all()
        return server, raw

    return start


@pytest.mark.parametrize("shape", [[2**62], [2**31, 2**31]])
def test_a_first_model_whose_bytes_would_wrap_is_refused(syncer, process, shape):
    """Wire case 8: 2^62 elements of 4 bytes were taken for 0 bytes, which fit into any memory."""
    server = syncer(**SETTINGS)
    layout = [{"name": "w", "shape": shape, "dtype": 0, "aliases": []}]
    with RawPeer(server.endpoint) as peer:
        peer.send("hello", pack(hello_body(layout, "huge")), incarnation=5)
        answer = peer.receive()
    assert answer.name == "reject" and "can be addressed" in answer.body()["text"]
    start_light(process, server.endpoint)


def test_first_weights_that_nobody_asked_for_are_dropped(joined):
    """Wire case 26."""
    server, raw = joined()
    raw.contribute(Message("pull", {}, pack({"fragment": 0, "round": 0, "merged_to": 0})), 1e6, kind=ANCHOR)
    raw.contribute(raw.pulled())  # behind it on the same connection
    server.wait_merges("raw", start=0)
    assert [event["from"] for event in events_of(server, "init")] == [FIRST]


def test_a_contribution_beyond_max_staleness_is_refused_with_the_reason(joined):
    """Wire case 34. With a quorum of two nothing is merged until this learner has been asked."""
    server, raw = joined(max_staleness=2, min_quorum=2)
    raw.step(steps=8)
    pull = raw.control.expect("pull")
    diloco.ctl(server.endpoint, min_quorum=1, timeout_s=30)
    server.wait_merges(FIRST, 4)
    raw.contribute(pull)
    assert "max_staleness" in raw.control.expect("verdict").body()["text"]
    assert server.status()["refused"] == {"stale": 1}


def test_with_equal_weights_claiming_tokens_buys_nothing(joined):
    """F148."""
    server, raw = joined(weights="equal", min_quorum=2)
    raw.step(tokens=10**12, steps=8)
    raw.contribute(raw.control.expect("pull"))
    assert [member["weight"] for member in server.wait_for("merge")["members"]] == [0.5, 0.5]


def test_a_syncer_that_hears_of_a_later_epoch_gives_up_its_own(joined):
    """Wire case 61: a learner comes from another syncer of the same run."""
    server, raw = joined()
    pull = raw.pulled()
    ahead = {"highest_epoch": 7, "adopted": [[7, 10**6]], "merged_to": [0]}
    with RawLearner(server.endpoint, raw.welcome["layout"], "ahead", **ahead) as other:
        assert other.epoch == 8
    server.wait_line("holds the later version 7.1000000")
    raw.contribute(pull)
    assert "is of another epoch than 8" in raw.control.expect("verdict").body()["text"]
    server.wait_for("merge", lambda event: event["version"][0] == 8)


def test_a_version_that_waits_for_the_disk_is_published_in_the_new_epoch(joined, tmp_path):
    """Under the old one it was older than what learners held, and their next contributions were "in the future"."""
    server, raw = joined(options=["--state-dir", str(tmp_path)], durability="merge", min_quorum=2)
    obstacle = tmp_path / "manifest.next.json"
    obstacle.mkdir()
    diloco.ctl(server.endpoint, min_quorum=1, timeout_s=30)
    server.wait_for("merge")
    RawLearner(server.endpoint, raw.welcome["layout"], "ahead", highest_epoch=7).close()
    obstacle.rmdir()
    assert server.wait_for("published")["version"] == [8, 1]
    server.wait_merges(FIRST, 4)


def test_a_learner_drops_versions_that_are_not_newer(syncer, cleanup):
    """Wire case 49. The syncer is written by hand, with the words of a real one."""
    model, real = torch.nn.Linear(4, 4, bias=False), syncer(**SETTINGS)
    with diloco.Learner(model, real.endpoint), RawLearner(real.endpoint, layout_of(model)) as witness:
        begin, _ = witness.image()
    listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(60)
    address = f"127.0.0.1:{listener.getsockname()[1]}"
    joining = cleanup.enter_context(ThreadPoolExecutor(1)).submit(diloco.Learner, model, address, join_timeout_s=60)
    control = cleanup.enter_context(RawPeer(listener.accept()[0]))
    control.expect("hello")
    control.send("welcome", pack(witness.welcome), session=7, epoch=1)
    bulk = cleanup.enter_context(RawPeer(listener.accept()[0]))
    bulk.expect("lane")
    cleanup.callback(lambda: joining.result().close(flush_s=0))

    held = []
    for transfer, n in enumerate([5, 4, 5, 6], start=1):
        fields = {"session": 7, "epoch": 1, "transfer": transfer, "total": 64}
        bulk.send("begin", pack(begin | {"base": [1, n]}), **fields)
        bulk.send("chunk", struct.pack("<f", transfer) * 16, **fields)
        while control.expect("credit").header["total"] < 64 * transfer:
            pass
        joining.result().step()
        held.append(model.weight[0, 0].item())
    assert held == [1, 1, 1, 4]
