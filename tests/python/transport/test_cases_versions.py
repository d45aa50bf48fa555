"""Sizes, versions and weights that are well-formed and wrong, each in a run of its own."""

from __future__ import annotations

import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from launched import until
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


def test_a_claim_of_absurdly_many_tokens_is_refused(joined):
    """F148."""
    server, raw = joined(min_quorum=2)
    raw.step(steps=8)
    raw.contribute(raw.control.expect("pull"), to=10**12)
    assert "claims 1000000000000 tokens in 8 steps" in raw.control.expect("verdict").body()["text"]
    assert (server.status()["refused"], server.status()["rounds_merged"]) == ({"tokens": 1}, 0)


def test_a_contribution_cannot_count_tokens_that_no_step_has_reported(joined):
    server, raw = joined(min_quorum=2, max_tokens=10**8)
    raw.step(steps=8)
    raw.contribute(raw.control.expect("pull"), **{"from": 10**8, "to": 10**8 + 8})
    assert "has counted 100000000 tokens" in raw.control.expect("verdict").body()["text"]
    assert server.status()["run_tokens"] < 10**8


def test_with_equal_weights_claiming_tokens_buys_nothing(joined):
    """F148."""
    server, raw = joined(weights="equal", min_quorum=2, max_tokens_per_step=10**9)
    raw.step(tokens=10**9, steps=8)
    raw.contribute(raw.control.expect("pull"))
    assert [member["weight"] for member in server.wait_for("merge")["members"]] == [0.5, 0.5]


def test_a_syncer_that_hears_of_a_later_epoch_gives_up_its_own(joined):
    """Wire case 61: a learner comes from another syncer of the same run to one without a state directory."""
    server, raw = joined()
    pull = raw.pulled()
    ahead = {"highest_epoch": 7, "adopted": [[7, 0]], "merged_to": [0]}
    with RawLearner(server.endpoint, raw.welcome["layout"], "ahead", **ahead) as other:
        assert other.epoch == 8
    assert "[progress-lost]" in server.wait_line("holds the later version 7.0")
    server.wait_line("[new-epoch]")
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


class RawSyncer:
    """Written by hand, with the words of a real one, for one real learner."""

    def __init__(self, real, cleanup) -> None:
        self.model, self.transfer = torch.nn.Linear(4, 4, bias=False), 0
        with diloco.Learner(self.model, real.endpoint), RawLearner(real.endpoint, layout_of(self.model)) as witness:
            self.begin, _ = witness.image()
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.settimeout(60)
        address, self.pool = f"127.0.0.1:{listener.getsockname()[1]}", cleanup.enter_context(ThreadPoolExecutor(1))
        self.joining = self.pool.submit(diloco.Learner, self.model, address, join_timeout_s=60)
        self.control = cleanup.enter_context(RawPeer(listener.accept()[0]))
        self.control.expect("hello")
        self.control.send("welcome", pack(witness.welcome), session=7, epoch=1)
        self.bulk = cleanup.enter_context(RawPeer(listener.accept()[0]))
        self.bulk.expect("lane")
        cleanup.callback(lambda: self.joining.result().close(flush_s=0))

    def publish(self, n: int, **begin) -> float:
        """Weights that are the number of this transfer; what the learner holds a step later."""
        self.transfer += 1
        fields = {"session": 7, "epoch": 1, "transfer": self.transfer, "total": 64}
        self.bulk.send("begin", pack(self.begin | {"base": [1, n]} | begin), **fields)
        self.bulk.send("chunk", struct.pack("<f", self.transfer) * 16, **fields)
        while self.control.expect("credit").header["total"] < 64 * self.transfer:
            pass
        self.joining.result().step()
        return self.model.weight[0, 0].item()


def test_a_learner_drops_versions_that_are_not_newer(syncer, cleanup):
    """Wire case 49."""
    raw = RawSyncer(syncer(**SETTINGS), cleanup)
    assert [raw.publish(n) for n in (5, 4, 5, 6)] == [1, 1, 1, 4]


def test_the_same_version_with_other_weights_ends_the_learner(syncer, cleanup):
    """Wire case 49."""
    raw = RawSyncer(syncer(**SETTINGS), cleanup)
    raw.publish(5)
    with pytest.raises(ConnectionError):
        raw.publish(5, digest=raw.begin["digest"] ^ 1 << 40)
    with pytest.raises(ValueError, match=r"sent version 1\.5 of fragment 0 twice, with different weights"):
        raw.joining.result().step()


def test_a_message_that_a_learner_cannot_read_ends_the_connection(syncer, cleanup, caplog):
    raw = RawSyncer(syncer(**SETTINGS), cleanup)
    raw.publish(5)
    raw.control.send("pull", pack([]), session=7, epoch=1)
    raw.control.rest()
    until(lambda: raw.joining.result().stats() and "sent a bad PULL" in caplog.text)
    assert "[protocol-violation]" in caplog.text


def test_only_the_answer_to_its_own_finish_lets_a_learner_go(syncer, cleanup):
    """Wire case 75: not one that came before it, one of another session, or one for another step."""
    raw = RawSyncer(syncer(**SETTINGS), cleanup)

    def answer() -> None:
        with raw.control:
            raw.control.expect("finish")
            raw.control.send("finish_ack", session=6, epoch=1, offset=2, flags=1)
            raw.control.send("finish_ack", session=7, epoch=1, offset=1, flags=1)
            for number in (1, 2):  # it is still there
                pull = {"kind": 0, "fragment": 0, "round": number, "clock": 1, "merged_to": 0, "held_to": 0}
                raw.control.send("pull", pack(pull), session=7, epoch=1, offset=1 << 20)
                assert raw.bulk.expect("begin").body()["round"] == number
            raw.control.send("finish_ack", session=7, epoch=1, offset=2, flags=1)  # settled
            raw.control.expect("goodbye")

    raw.publish(5)
    raw.control.send("finish_ack", session=7, epoch=1, offset=1, flags=1)
    raw.publish(6)
    answering = raw.pool.submit(answer)
    raw.joining.result().close(100, finish=True)
    answering.result()
