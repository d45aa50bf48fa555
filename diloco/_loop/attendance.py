"""Finds the epochs that have ended without the site's first learner, whose script picks the best of them."""

from __future__ import annotations

import math
from contextlib import suppress

from diloco._base.launch import this_launch
from diloco._checkpoint.atomic import replace_text
from diloco._checkpoint.released import without_origin
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_site, site_directory

_MISSED = (
    "epochs have ended without this learner, so its script could not evaluate or save their weights. It may miss its "
    "best epoch, and its log has a gap or a plateau that the training does not have"
)
_LATE = (
    "an epoch has ended without this learner, and the run is {:.0%} into the next. What its script evaluates and saves "
    "for that epoch has these later weights, so it may miss its best model"
)
# The part of an epoch by which an evaluation may be late. Learners that train together drift apart by a quarter.
_LATE_AT_START, _LATE_IN_TRAINING = 0.05, 0.5


class Attendance:
    """Records the last epoch in which the first learner has trained, and warns if it misses the end of one.

    The record outlasts launches. The site's earliest learner begins it for a new `stage`, in case the first is late.
    All ranks make it together, with the `number` of their first batch's epoch, and the `epochs` that the run has read.
    The run has begun in its `first` epoch, which is not 0 if the script has resumed from a checkpoint.
    """

    def __init__(self, learner: LearnerHandle, stage: str, number: int, epochs: float, first: int = 0) -> None:
        self._learner, self._stage, self._file = learner, stage, site_directory().script_results / "attendance"
        self._keeps_record = leads_site() and learner.ranks.rank == 0
        recorded = learner.ranks.of_leader(lambda: self._read_or_begin(number, first))
        self._left_in = self._number = min(recorded, number + 1)  # Lost work can take the run back.
        self._recorded: int | None = None
        self._has_stepped = self._has_warned = False
        self.enter(number)
        self._warn_if_late(epochs - self._left_in - 1, _LATE_AT_START)

    @property
    def owes_evaluation(self) -> bool:
        """Whether an epoch has ended while the first learner was away. It makes up for that after its first step."""
        return leads_site() and not self._has_stepped and self._number > self._left_in

    def enter(self, number: int) -> None:
        """Notes that the script takes a batch of this epoch."""
        if number > self._number + 1:
            self.warn_once(_MISSED)
        self._number = max(self._number, number)
        self._record(self._number - self.owes_evaluation)

    def after_step(self, epochs: float) -> None:
        self._has_stepped = True
        self._warn_if_late(epochs - self._number - 1, _LATE_IN_TRAINING)

    def end(self, epochs: float) -> None:
        """Notes that training ends after so many epochs. The script's last evaluation stands for the nearest."""
        self.enter(math.ceil(epochs) - 1)
        self._record(max(self._number, round(epochs)))

    def warn_once(self, text: str) -> None:
        """Says what the first learner has missed, but only once."""
        if self._keeps_record and not self._has_warned:
            self._has_warned = True
            self._learner.warn("epochs-missed", text)

    def _warn_if_late(self, part: float, tolerated: float) -> None:
        if part > tolerated:
            self.warn_once(_LATE.format(part) if part < 1 else _MISSED)

    def _read_or_begin(self, number: int, first: int) -> int:
        if leads_site() and not self._learner.has_trained_before:
            return number if this_launch().is_joined else first  # Nobody expects a site to have what came before it.
        with suppress(OSError, ValueError):
            recorded, _, stage = self._file.read_text().partition(" ")
            if without_origin(stage) == self._stage:
                return int(recorded)
        self._write(number)
        return number

    def _record(self, number: int) -> None:
        if self._keeps_record and number != self._recorded:
            self._recorded = number
            self._write(number)

    def _write(self, number: int) -> None:
        with suppress(OSError):
            replace_text(self._file, f"{number} {self._stage}", durable=False)
