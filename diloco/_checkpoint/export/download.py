"""Asks all shards for their pieces at once, and hands each piece on as it arrives."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_EXCEPTION, wait
from contextlib import closing
from functools import partial
from typing import NamedTuple

from diloco._base import run_state, shard_status
from diloco._base.display.waiting import WaitLine
from diloco._base.errors import log_warning
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._base.safetensors import DTYPES
from diloco._checkpoint.client import Client, Request
from diloco._checkpoint.export.model_file import ExportedTensor

_FLUSH_EVERY_S = 0.5
PIECE_ELEMENTS = light.PIECE_BYTES // 4


class Sink(NamedTuple):
    """Receives downloaded tensors.

    Each shard's thread calls `held` and `write` with a tensor's name and a byte in it.
    """

    specs: Mapping[str, ExportedTensor]
    held: Callable[[str, int, int], bytes]  # so many bytes that may be right already, or none
    write: Callable[[str, int, bytes], None]
    flush: Callable[[], None] = lambda: None  # It is called meanwhile, and at the end.


class Downloaded(NamedTuple):
    versions: list[tuple[int, int]]  # by fragment
    reused_bytes: int  # as the sink has them
    fetched_bytes: int


class Download:
    """Downloads the global weights.

    Raises ConnectionError if a shard fails or sends nothing for `patience_s`, and ValueError if the addresses are not
    those of one run. With `resumes`, a cut connection is no failure.
    """

    def __init__(self, syncer: str, keys: tuple[str, str], patience_s: float, *, resumes: bool = False) -> None:
        addresses = shard_status.addresses(syncer)
        calls = [
            started(partial(_Shard, addresses, index, keys, patience_s, resumes)) for index in range(len(addresses))
        ]
        try:
            run_state.ask_of_one_run(syncer, patience_s, keys, need_all=True)
            first, *_ = self._shards = [result_of(call) for call in calls]
        finally:
            wait(calls, timeout=1.0)
        for address, shard in zip(addresses, self._shards, strict=True):
            if shard.sorted_model() != first.sorted_model():
                raise ValueError(
                    f"expected the shards of one run, but {addresses[0]} and {address} have different models or "
                    "plans; correct the list"
                )
        self.specs, self.fixed, self.outline = first.specs, first.fixed, first.outline

    def into(self, sink: Sink) -> Downloaded:
        """Fills the sink, and ends the connections. The first error stops all shards."""
        shards = self._shards
        running = {started(partial(shard.fill, sink)) for shard in shards}
        line = WaitLine("the download of the weights", lambda text: log_warning("long-wait", "%s", text))
        total = sum(math.prod(spec.shape) * spec.number_bytes for spec in sink.specs.values())
        try:
            while running:
                line.show(sum(one.reused + one.fetched for one in shards), total)
                done, running = wait(running, _FLUSH_EVERY_S, FIRST_EXCEPTION)
                for call in done:
                    call.result()
                sink.flush()
        finally:
            for shard in shards:
                shard.stop.set()
            wait(running, timeout=1.0)
        versions = [version for _, version in sorted(pair for one in shards for pair in one.versions.items())]
        return Downloaded(versions, sum(one.reused for one in shards), sum(one.fetched for one in shards))


class _Piece(NamedTuple):
    fragment: int
    in_fragment: int  # its first element
    spec: ExportedTensor
    in_tensor: int
    numel: int

    @property
    def start(self) -> int:
        return self.in_tensor * self.spec.number_bytes

    @property
    def size(self) -> int:
        return self.numel * self.spec.number_bytes


class _Shard:
    """Downloads the fragments of one shard."""

    def __init__(
        self, addresses: list[str], index: int, keys: tuple[str, str], patience_s: float, resumes: bool
    ) -> None:
        self.stop, self._index = threading.Event(), index
        self._client = Client(
            addresses[index], keys, patience_s, while_waiting=partial(_check, self.stop), resumes=resumes
        )
        if not (run := self._client.read("run")):
            raise ConnectionError(f"{addresses[index]} has no weights yet: no learner has joined")
        (tensors, self.fixed, self._fragments), self.outline = light.decode_run(run, len(addresses))
        self.specs = [ExportedTensor(*tensor) for tensor in tensors]
        self.versions: dict[int, tuple[int, int]] = {}
        self.reused = self.fetched = 0

    def sorted_model(self) -> object:
        """Returns what all shards of a run agree on. Each lists the tensors in the order of its first learner."""
        return sorted(spec[:3] for spec in self.specs), [(shard, sorted(blocks)) for shard, blocks in self._fragments]

    def fill(self, sink: Sink) -> None:
        asked: deque[_Piece] = deque()
        with closing(self._client):
            for piece in self._pieces(sink):
                if len(asked) == light.MOST_OPEN_REQUESTS:
                    self._take(asked.popleft(), sink)
                self._ask(piece, sink)
                asked.append(piece)
            for piece in asked:
                self._take(piece, sink)

    def _pieces(self, sink: Sink) -> Iterator[_Piece]:
        for fragment, (shard, blocks) in enumerate(self._fragments):
            if shard != self._index:
                continue
            before = 0
            for name, first, numel in blocks:
                for at in range(0, numel, PIECE_ELEMENTS):
                    count = min(PIECE_ELEMENTS, numel - at)
                    yield _Piece(fragment, before + at, sink.specs[name], first + at, count)
                before += numel
            if before == 0:  # An empty fragment has a version too.
                yield _Piece(fragment, 0, ExportedTensor("", [0], "float32", [], False), 0, 0)

    def _ask(self, piece: _Piece, sink: Sink) -> None:
        """Requests a piece. What is held is written at once, because its file may change before the answer comes."""
        _check(self.stop)
        spec, width = piece.spec, DTYPES[piece.spec.wire_dtype].itemsize
        if held := sink.held(spec.name, piece.start, piece.size):
            held = spec.from_file(held)
            sink.write(spec.name, piece.start, spec.to_file(held))
        size, stamp = piece.numel * width or light.TO_THE_END, light.checksum(held) if held else 0
        self._client.ask(Request(f"weights/{piece.fragment}", piece.in_fragment * width, size, stamp, spec.wire_dtype))

    def _take(self, piece: _Piece, sink: Sink) -> None:
        (reply,) = self._client.pieces()
        if (first := self.versions.setdefault(piece.fragment, reply.version)) != reply.version:
            raise ConnectionError(f"expected version {first} of all of fragment {piece.fragment}, got {reply.version}")
        if reply.data:
            sink.write(piece.spec.name, piece.start, piece.spec.to_file(reply.data))
            self.fetched += piece.size
        else:
            self.reused += piece.size


def _check(stop: threading.Event) -> None:
    if stop.is_set():
        raise ConnectionError("the download has been given up")
