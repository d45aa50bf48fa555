"""The batches that a learner has trained on, until their steps are merged or lost (docs/reference/faults.md)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from functools import reduce
from itertools import count
from typing import Any, NamedTuple

from diloco._learner.data.spans import Spans

_MOST_BATCHES, _MOST_BYTES = 1024, 576 << 10  # of one request
_LONGEST_STATE = 512 << 10
_ids = count(1)  # They rise through all loaders, since a learner may read one dataset with several in turn.


class Cursor(NamedTuple):
    """How far a file or a share has come, as `Mark` in wire/lease_messages.h."""

    at: int = 0
    epoch: int = 0
    taken: int = 0
    state: str = ""
    name: str = ""


class Batch(NamedTuple):
    """What a step has trained on, as in wire/lease_messages.h."""

    id: int
    token: int
    read: list[int]
    cursors: list[Cursor]


class Journal:
    """Keeps each batch until the syncer has settled it, so that a restarted syncer can be told again."""

    def __init__(self) -> None:
        self._heard, self._unheard = deque[Batch](), deque[Batch]()
        self._rewinds = self._obeyed = 0

    @property
    def must_rewind(self) -> bool:
        """Whether work was dropped that a cursor cannot pass. The syncer takes no batch until restart() is called."""
        return self._rewinds > self._obeyed

    def add(self, token: int, read: Spans | None = None, cursors: Iterable[Cursor] = ()) -> None:
        """Records a batch of the step that begins with `token`. With 0, it counts without a merge."""
        kept, room = [], _LONGEST_STATE
        for cursor in cursors:  # Without its state a cursor is only slower to reach.
            kept.append(cursor if len(cursor.state) <= room else cursor._replace(state=""))
            room -= len(kept[-1].state)
        if read or kept:
            self._unheard.append(Batch(next(_ids), token, read.edges if read else [], kept))

    def restart(self, rewinds: int = 0) -> None:
        """Forgets all batches, because the loader has gone to the run's cursors."""
        self._heard, self._unheard = deque(), deque()
        self._rewinds = self._obeyed = max(self._rewinds, rewinds)

    def unheard(self) -> Spans:
        return _positions(self._unheard)

    def report(self) -> dict[str, Any]:
        """Returns the fields of the next request, with as many batches as fit."""
        batches: list[Batch] = []
        room = _MOST_BYTES
        for batch in self._unheard:
            room -= 64 + 9 * len(batch.read) + sum(64 + len(cursor.state) for cursor in batch.cursors)
            if batches and (room < 0 or len(batches) == _MOST_BATCHES):
                break
            batches.append(batch)
        return {"batches": batches, "after": self._heard[-1].id if self._heard else 0, "rewinds": self._obeyed}

    def acknowledge(self, heard: int = 0, settled: int = 0, rewinds: int = 0) -> Spans:
        """Takes the syncer's word on what it has, and returns the positions that it has settled since the last."""
        self._rewinds = max(self._rewinds, rewinds)
        while self._unheard and self._unheard[0].id <= heard:
            self._heard.append(self._unheard.popleft())
        while self._heard and self._heard[-1].id > heard:
            self._unheard.appendleft(self._heard.pop())
        done = []
        while self._heard and self._heard[0].id <= settled:
            done.append(self._heard.popleft())
        return _positions(done)


def _positions(batches: Iterable[Batch]) -> Spans:
    return reduce(lambda spans, batch: spans | Spans(batch.read), batches, Spans())
