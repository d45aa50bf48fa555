"""Asks all shards for their pieces at once, and hands each piece on as it arrives."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_EXCEPTION, wait
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from diloco._base import shard_status
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._checkpoint.export.model_file import Spec

_FLUSH_EVERY_S = 0.5


class Sink(NamedTuple):
    """Where the tensors go. Each shard's thread calls `held` and `write` with a tensor's name and a byte in it."""

    specs: Mapping[str, Spec]
    held: Callable[[str, int, int], bytes]  # so many bytes that may be right already, or none
    write: Callable[[str, int, bytes], None]
    flush: Callable[[], None] = lambda: None  # It is called meanwhile, and at the end.


class Downloaded(NamedTuple):
    versions: list[tuple[int, int]]  # by fragment
    reused_bytes: int  # as the sink has them
    fetched_bytes: int


class Download:
    """Raises ConnectionError if a shard fails, and ValueError if the addresses are not those of one run."""

    def __init__(self, syncer: str, keys: tuple[str, str], timeout_s: float) -> None:
        self._lines = _connect(syncer, keys, timeout_s)
        tensors, self.fixed, _ = self._lines[0].model()
        self.outline = self._lines[0].outline()
        self.specs = [Spec(*tensor) for tensor in tensors]

    def into(self, sink: Sink) -> Downloaded:
        """It can be called once, and ends the connections. The first error stops all shards."""
        stop = threading.Event()
        shards = [_Shard(index, line, sink, stop) for index, line in enumerate(self._lines)]
        self._lines = []
        running = {started(shard.fill) for shard in shards}
        try:
            while running:
                done, running = wait(running, _FLUSH_EVERY_S, FIRST_EXCEPTION)
                for call in done:
                    call.result()
                sink.flush()
        finally:
            stop.set()
            wait(running, timeout=1.0)
        versions = [version for _, version in sorted(pair for one in shards for pair in one.versions.items())]
        return Downloaded(versions, sum(one.reused for one in shards), sum(one.fetched for one in shards))


def _connect(syncer: str, keys: tuple[str, str], timeout_s: float) -> list[light.FetchLine]:
    addresses = shard_status.addresses(syncer)
    calls = [started(partial(light.FetchLine, one, len(addresses), timeout_s, keys)) for one in addresses]
    try:
        shard_status.ask(syncer, timeout_s, keys, need_all=True)
        lines = [result_of(call) for call in calls]
    finally:
        wait(calls, timeout=1.0)
    for address, line in zip(addresses[1:], lines[1:], strict=True):
        if _outline(line) != _outline(lines[0]):
            raise ValueError(
                f"expected the shards of one run, but {addresses[0]} and {address} have different models or plans; "
                "correct the list"
            )
    return lines


def _outline(line: light.FetchLine) -> object:
    """Each shard lists the tensors in the order of its first learner."""
    tensors, _, fragments = line.model()
    return sorted(tensor[:3] for tensor in tensors), [(shard, sorted(blocks)) for shard, blocks in fragments]


class _Piece(NamedTuple):
    fragment: int
    in_fragment: int  # its first element
    spec: Spec
    in_tensor: int
    numel: int

    @property
    def start(self) -> int:
        return self.in_tensor * self.spec.number_bytes

    @property
    def size(self) -> int:
        return self.numel * self.spec.number_bytes


@dataclass
class _Shard:
    index: int
    line: light.FetchLine
    sink: Sink
    stop: threading.Event
    versions: dict[int, tuple[int, int]] = field(default_factory=dict)
    reused: int = 0
    fetched: int = 0

    def fill(self) -> None:
        pieces = self._pieces()
        asked: deque[_Piece] = deque()
        while not self.stop.is_set():
            if len(asked) < light.FETCH_OPEN_PIECES and (piece := next(pieces, None)):
                self._ask(piece)
                asked.append(piece)
            elif asked:
                self._take(asked.popleft())
            else:
                return

    def _pieces(self) -> Iterator[_Piece]:
        for fragment, (shard, blocks) in enumerate(self.line.model()[2]):
            if shard != self.index:
                continue
            before = 0
            for name, first, numel in blocks:
                for at in range(0, numel, light.FETCH_PIECE_ELEMENTS):
                    count = min(light.FETCH_PIECE_ELEMENTS, numel - at)
                    yield _Piece(fragment, before + at, self.sink.specs[name], first + at, count)
                before += numel
            if before == 0:  # An empty fragment has a version too.
                yield _Piece(fragment, 0, Spec("", [0], "float32", [], False), 0, 0)

    def _ask(self, piece: _Piece) -> None:
        """What is held is written at once, because its file may change before the answer comes."""
        spec = piece.spec
        if held := self.sink.held(spec.name, piece.start, piece.size):
            held = spec.from_file(held)
            self.sink.write(spec.name, piece.start, spec.to_file(held))
        self.line.ask(piece.fragment, piece.in_fragment, piece.numel, spec.wire_dtype, held)

    def _take(self, piece: _Piece) -> None:
        self.versions[piece.fragment], data = self.line.take()
        if data:
            self.sink.write(piece.spec.name, piece.start, piece.spec.to_file(data))
            self.fetched += piece.size
        else:
            self.reused += piece.size
