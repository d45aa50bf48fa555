"""Reading a parcel, chunk by chunk."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

from diloco._base.interruptible import interruptible, result_of, started
from diloco._model.native import _C

_T = TypeVar("_T")
_SLICE_S = 0.2  # between two looks at Ctrl-C


class Line:
    """A connection to the syncer for state chunks and snapshots, on which Ctrl-C ends every wait."""

    def __init__(self, syncer: str, patience_s: float, keys: tuple[str, str]) -> None:
        self._native = interruptible(lambda: _C.ParcelLine(syncer, patience_s, keys))
        self._call: Future[Any] | None = None
        self.ask, self.next, self.whole = self._native.ask, self._native.next, self._native.whole

    def donors_for(self, recipient: int) -> str:
        return self._wait(lambda: self._native.donors_for(recipient))

    def begin_snapshot(self, colour: int = 0) -> str:
        return self._wait(lambda: self._native.begin_snapshot(colour))

    def collect_weights(
        self, others: Sequence[Line], contents: str, folder: str, stored: Callable[[list[tuple[int, int]]], None]
    ) -> None:
        """On the line to the first shard; `others` are those to the rest. It writes files, so it runs on the calling
        thread: another thread would go on writing after an interrupt."""
        _C.ParcelLine.collect_weights([line._native for line in (self, *others)], contents, folder, stored)

    def _wait(self, call: Callable[[], _T]) -> _T:
        self._call = future = started(call)
        return result_of(future)

    def close(self) -> None:
        """A call that was interrupted still uses the connection, and closes it when it returns."""
        call, self._call, native = self._call, None, self._native
        if call is None:
            native.close()
        else:
            call.add_done_callback(lambda _: native.close())


def chunks(line: Line, patience_s: float) -> Iterator[bytes]:
    """Of the parcel last asked for. ConnectionError with the reason if it is declined, if its holder or the syncer is
    lost, or if nothing comes for `patience_s`."""
    deadline = time.monotonic() + patience_s
    while not line.whole():
        if (chunk := line.next(_SLICE_S)) is not None:
            yield chunk
            deadline = time.monotonic() + patience_s
        elif time.monotonic() >= deadline:
            raise ConnectionError(f"it has sent nothing for {patience_s:g} s")
