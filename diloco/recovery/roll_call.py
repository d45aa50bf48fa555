"""Names the learners of a snapshot that have not come back to the run that began from it."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

from diloco._errors import counted, log_warning, name_list
from diloco._learner.context import LearnerContext
from diloco.status import status

_ANSWER_S = 0.5


class RollCall:
    """Learners start at different times, so the syncer is asked once after `patience_s`, or at close() if earlier."""

    def __init__(self, learner: LearnerContext, expected: list[str], snapshot: Path, patience_s: float) -> None:
        self._learner_id, self._expected, self._snapshot = learner.learner_id, expected, snapshot
        key_file, syncer_key_file = learner.keys
        self._status = partial(status, learner.syncer, _ANSWER_S, key_file=key_file, syncer_key_file=syncer_key_file)
        self._answered = False
        self._timer = threading.Timer(patience_s, self._ask)
        self._timer.daemon = True
        self._timer.start()

    def close(self) -> None:
        self._timer.cancel()
        self._timer.join()
        if not self._answered:
            self._ask()

    def _ask(self) -> None:
        try:
            present = {row["id"] for row in self._status()["learners"]}
        except ConnectionError:
            return
        self._answered = True
        if missing := [name for name in self._expected if name not in present]:
            log_warning(
                "learners-missing",
                "[%s] this run lacks %s of snapshot '%s': %s. A learner's unmerged updates and its share of the data "
                "are missing until it is started with the same learner_id",
                self._learner_id,
                counted(len(missing), "learner"),
                self._snapshot,
                name_list(missing, most=len(missing)),
            )
