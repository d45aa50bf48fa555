"""Finds the epochs that have ended without the site's first learner, whose script picks the best of them."""

from __future__ import annotations

import math
from contextlib import suppress

from diloco._checkpoint.atomic import replace_text
from diloco._learner.parts.session import Session
from diloco.integrations._unchanged.peers import leads_site, site_directory

_MISSED = (
    "epochs have ended without this learner, so its script could not evaluate their weights. It may miss its best "
    "epoch, and its log has a gap or a plateau that the training does not have"
)


class Attendance:
    """Records the last epoch in which the first learner has trained, and warns if it then skips a whole one.

    The record outlasts launches. The site's earliest learner begins it for a new `stage`, in case the first is late.
    All ranks make it together, with the `number` of the run's epoch.
    """

    def __init__(self, session: Session, stage: str, number: int) -> None:
        self._session, self._stage, self._file = session, stage, site_directory().script_results / "attendance"
        self._keeps_record = leads_site() and session.ranks.rank == 0
        recorded = session.ranks.of_leader(lambda: self._read_or_begin(number))
        self._left_in = self._number = min(recorded, number + 1)  # Lost work can take the run back.
        self._recorded: int | None = None
        self._has_stepped = self._has_warned = False
        self.enter(number)

    @property
    def owes_evaluation(self) -> bool:
        """Whether an epoch has ended while the first learner was away. It makes up for that after its first step."""
        return leads_site() and not self._has_stepped and self._number > self._left_in

    def enter(self, number: int) -> None:
        """Notes that the script takes a batch of this epoch."""
        if number > self._number + 1 and self._keeps_record and not self._has_warned:
            self._has_warned = True
            self._session.warn("epochs-missed", _MISSED)
        self._number = max(self._number, number)
        self._record(self._number - self.owes_evaluation)

    def after_step(self) -> None:
        self._has_stepped = True

    def end(self, epochs: float) -> None:
        """Notes that training ends after so many epochs. The script's last evaluation stands for the nearest."""
        self.enter(math.ceil(epochs) - 1)
        self._record(max(self._number, round(epochs)))

    def _read_or_begin(self, number: int) -> int:
        if leads_site() and not self._session.progress.trained_before:
            return 0
        with suppress(OSError, ValueError):
            recorded, _, stage = self._file.read_text().partition(" ")
            if stage == self._stage:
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
