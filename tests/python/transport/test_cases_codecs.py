"""Contributions in blocks, said by hand: lengths that lie, blocks that are missing, claims of terabytes, codecs that
only one side knows. Cases F141 and F144."""

from __future__ import annotations

import re
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest
from launch import forks
from raw_learner import RawLearner, hello_body, layout_of
from tiny_learner import TinyLearner, make_model
from zmtp import Message, RawPeer, checksum, frame, header, pack

import diloco
from diloco._lab.testing import SyncerProcess

pytestmark = pytest.mark.timeout(60)

WIDTH, DEPTH = 16, 1
MODEL = make_model(WIDTH, DEPTH, 0)
LAYOUT = layout_of(MODEL)
ALL = "f32 bf16 int8 int4"
SETTINGS: dict[str, Any] = {
    "sync_every": 4, "num_fragments": 1, "wire_dtype": "int4", "max_learners": 4, "chunk_bytes": 1 << 16,
    "heartbeat_interval_s": 0.5, "heartbeat_timeout_s": 20,
}  # fmt: skip
MIB = 1 << 20


def payload_bytes() -> int:
    """Of a contribution: every 2-D tensor in groups of 128 at 66 bytes, the others in f32, each at a multiple of 64."""
    at = 0
    for one in sorted(LAYOUT, key=lambda tensor: tensor["name"]):
        numel = 1
        for size in one["shape"]:
            numel *= size
        at = (at + 63) // 64 * 64 + (-(-numel // 128) * 66 if len(one["shape"]) > 1 else 4 * numel)
    return at


SIZE = payload_bytes()


@pytest.fixture(scope="module")
def syncer() -> Iterator[SyncerProcess]:
    with ExitStack() as stack:
        started = stack.enter_context(SyncerProcess(**SETTINGS))
        options = {"width": WIDTH, "depth": DEPTH, "step_time_s": 0.004}
        stack.enter_context(TinyLearner(started.endpoint, "steady", forks=forks(), **options))
        started.wait_merges("steady", 2, start=0)
        yield started
        mark = started.mark()
        started.wait_merges("steady", 2)  # whatever was said, it goes on
        left = [event for event in started.events if event["event"] == "leave" and event["learner"] == "steady"]
        assert not left
        assert started.mark() > mark
        assert not [line for line in started.stderr_lines if "please report" in line]


def join(syncer: SyncerProcess, **hello: Any) -> RawLearner:
    return RawLearner(syncer.endpoint, LAYOUT, **{"codecs": ALL} | hello)


def refusal(messages: list[Message]) -> dict[str, Any]:
    (refused,) = [message.body() for message in messages if message.name == "reject"]
    assert isinstance(refused, dict)
    return refused


def merged_of(syncer: SyncerProcess, learner: str, start: int) -> list[Any]:
    merges = [event for event in syncer.events[start:] if event["event"] == "merge"]
    return [member for event in merges for member in event["members"] if member["learner"] == learner]


# ---- the handshake ----


@pytest.mark.parametrize("known", ["f32 bf16", "f32 bf16 int8 int44", ""], ids=["two", "not_this_one", "none"])
def test_a_codec_the_learner_does_not_know_is_refused_with_both_lists(syncer: SyncerProcess, known: str) -> None:
    with RawPeer(syncer.endpoint) as peer:
        peer.send("hello", pack(hello_body(LAYOUT, "old", codecs=known)), incarnation=5)
        refused = refusal(peer.rest())
    assert refused["code"] == "codec"
    assert (
        f"this run sends int4, which learner 'old' does not know: it knows {known}, this syncer {ALL}"
        in refused["text"]
    )
    assert "install the same diloco version" in refused["text"]
    syncer.wait_line("[refused-codec]")


def test_who_does_not_say_which_codecs_it_knows_knows_two(syncer: SyncerProcess) -> None:
    with RawPeer(syncer.endpoint) as peer:
        peer.send("hello", pack(hello_body(LAYOUT, "older")), incarnation=5)
        assert "it knows f32 bf16, this syncer" in refusal(peer.rest())["text"]


def test_an_island_with_parts_of_the_model_is_refused_error_feedback(process) -> None:
    syncer = process(SyncerProcess, wire_dtype="int4", adopt="overwrite", error_feedback="true")
    whole = [{"offset": [0] * len(one["shape"]), "shape": one["shape"]} for one in LAYOUT]
    hello = hello_body(
        LAYOUT, "sharded", codecs=ALL, ranks=2, parts=2, part=[[one["offset"], one["shape"]] for one in whole]
    )
    with RawPeer(syncer.endpoint) as peer:
        peer.send("hello", pack(hello), incarnation=5)
        refused = refusal(peer.rest())
    assert refused["code"] == "settings", refused
    assert "error_feedback = true keeps what a whole copy left out" in refused["text"]
    assert "DDP" in refused["text"]


@pytest.mark.parametrize("name", ["int3", "fp4", "int 8", ""])
def test_an_unknown_codec_is_answered_with_the_list(name: str) -> None:
    with pytest.raises(ValueError, match=re.escape(f"one of {ALL.replace(' ', ', ')}")):
        diloco.Syncer("127.0.0.1:0", preset="none", wire_dtype=name)


# ---- F141: lengths that differ from the header's ----

LENGTHS = {"one_more": 1, "one_less": -1, "none": None, "ten_times": 0}


def lying_chunk(data: bytes, said: str, right: bool, **fields: Any) -> bytes:
    """A chunk of these bytes whose header speaks of others, with the checksum of what is there or another."""
    more = LENGTHS[said]
    length = {"none": 0, "ten_times": 10 * len(data)}.get(said, len(data) + (more or 0))
    sums = {"checksum": checksum(data) if right else checksum(data) ^ 1}
    return frame(header("chunk", data, payload_bytes=length, **sums, **fields), True) + frame(data)


@pytest.mark.parametrize("right", [True, False], ids=["right_checksum", "wrong_checksum"])
@pytest.mark.parametrize("said", LENGTHS)
def test_a_chunk_of_another_length_than_its_header_says(syncer: SyncerProcess, said: str, right: bool) -> None:
    """F141, at the syncer: the peer is counted and cut, nothing of its contribution is merged, nobody else notices."""
    start, before = syncer.mark(), syncer.memory_bytes()
    malformed = syncer.status()["cut"]["malformed"]
    with join(syncer) as raw:
        raw.begin(raw.begin_body(raw.pulled()), SIZE)
        fields = {
            "session": raw.session,
            "epoch": raw.epoch,
            "incarnation": raw.incarnation,
            "transfer": 1,
            "total": SIZE,
        }
        raw.bulk.raw(lying_chunk(bytes(SIZE), said, right, **fields))
        raw.bulk.rest()
        raw.control.rest()
    left = syncer.wait_for("leave", lambda event: event["learner"] == "raw", start=start)
    assert "CHUNK announces a payload of" in left["why"]
    assert not merged_of(syncer, "raw", start)
    assert syncer.memory_bytes() < before + 16 * MIB
    assert syncer.status()["cut"]["malformed"] == malformed + 1


class LyingSyncer:
    """Answers as a real syncer did, but with chunks of its own making."""

    def __init__(self, welcome: dict[str, Any], begin: dict[str, Any], total: int, chunk: Callable[[], bytes]) -> None:
        self.welcome, self.begin, self.total, self.chunk = welcome, begin, total, chunk
        self.chunks = 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.threads = [threading.Thread(target=self.accept, daemon=True)]
        self.threads[0].start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                accepted, _ = self.listener.accept()
                thread = threading.Thread(target=self.serve, args=[accepted], daemon=True)
                self.threads.append(thread)
                thread.start()

    def serve(self, accepted: socket.socket) -> None:
        with suppress(AssertionError, OSError), RawPeer(accepted) as peer:
            first = peer.receive()
            if first.name == "hello":
                peer.send("welcome", pack(self.welcome), session=7, epoch=self.begin["base"][0])
            else:
                peer.send("begin", pack(self.begin), session=7, transfer=1, total=self.total)
                self.chunks += 1
                peer.raw(self.chunk())
            peer.rest()

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


@pytest.mark.parametrize("right", [True, False], ids=["right_checksum", "wrong_checksum"])
@pytest.mark.parametrize("said", LENGTHS)
def test_a_chunk_from_the_syncer_of_another_length_than_its_header_says(
    syncer: SyncerProcess, said: str, right: bool
) -> None:
    """F141, at the learner: counted, the connection is given up, and the weights are what they were."""
    with join(syncer, learner_id="witness") as raw:
        body, data = raw.image()
        welcome = raw.welcome
    fields = {"session": 7, "transfer": 1, "total": len(data)}
    liar = LyingSyncer(welcome, body, len(data), lambda: lying_chunk(data, said, right, **fields))
    with closing(liar):
        model = make_model(WIDTH, DEPTH, 3)
        before = [parameter.detach().clone() for parameter in model.parameters()]
        learner = diloco.Learner(model, liar.address, learner_id="lied to", join_timeout_s=0.1)
        try:
            deadline = 200
            while learner.stats()["malformed_frames"] == 0 and deadline > 0:
                learner.step(tokens=1)
                threading.Event().wait(0.05)
                deadline -= 1
            stats = learner.stats()
        finally:
            learner.close(flush_s=0)
    assert stats["malformed_frames"] >= 1
    assert stats["adoptions"] == 0
    assert all((now == then).all() for now, then in zip(model.parameters(), before, strict=True))


# ---- F144: what would take more room than the fragment ----

TOTALS = {
    "a_terabyte": 1 << 40,
    "one_block_more": SIZE + 66,
    "one_block_less": SIZE - 66,
    "as_f32": None,
    "one_byte": SIZE + 1,
}


@pytest.mark.parametrize("case", TOTALS)
def test_a_quantised_delta_has_the_blocks_of_the_plan(syncer: SyncerProcess, case: str) -> None:
    """F144: whatever a BEGIN claims, it is compared with the plan before anything is allocated."""
    start, before = syncer.mark(), syncer.memory_bytes()
    with join(syncer) as raw:
        pull = raw.pulled()
        total = TOTALS[case] or raw.sizes[0]
        raw.begin(raw.begin_body(pull), total)
        refused = refusal(raw.control.rest())
    assert f"BEGIN announces {total} bytes for fragment 0; the plan says {SIZE}" in refused["text"]
    assert syncer.memory_bytes() < before + 16 * MIB
    assert not merged_of(syncer, "raw", start)


@pytest.mark.parametrize("where", ["begin", "chunk"])
def test_a_frame_that_claims_to_be_compressed_is_refused(syncer: SyncerProcess, where: str) -> None:
    """F144: one megabyte that would become ten gigabytes is never expanded, because nothing in a header says how."""
    with join(syncer) as raw:
        body = raw.begin_body(raw.pulled())
        raw.begin(body, SIZE, codec=3 if where == "begin" else 0)
        if where == "chunk":
            raw.chunk(bytes(64), total=SIZE, codec=200)
        refused = refusal(raw.control.rest())
    assert f"{where.upper()} claims codec {3 if where == 'begin' else 200}" in refused["text"]


def test_blocks_of_noise_are_numbers_or_refused_and_take_no_room(syncer: SyncerProcess) -> None:
    """Scales that are NaN are found by the screen; everything else decodes to as many numbers as the plan says."""
    before = syncer.memory_bytes()
    with join(syncer, learner_id="noise") as raw:
        pull = raw.pulled()
        raw.begin(raw.begin_body(pull), SIZE)
        raw.chunk(struct.pack("<H", 0x7FC0) * (SIZE // 2))
        verdict = raw.control.expect("verdict").body()
        assert "NaN or Inf" in verdict["text"]
        raw.step()
        start = syncer.mark()
        raw.begin(raw.begin_body(raw.pulled()), SIZE)
        raw.chunk(bytes(SIZE))  # scales 0: zeros
        syncer.wait_merges("noise", start=start)
    assert syncer.memory_bytes() < before + 16 * MIB
