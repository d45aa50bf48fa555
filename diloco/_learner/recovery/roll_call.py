"""Names the learners of a snapshot that have not come back to the run that began from it."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path

from diloco._base import run_state
from diloco._base.errors import counted, log_warning, name_list
from diloco._learner.parts.session import Session

_ANSWER_S = 0.5


class RollCall:
    """Asks the syncer who is there. Learners start at different times, so it waits for `patience_s` or close()."""

    def __init__(self, session: Session, expected: list[str], snapshot: Path, patience_s: float) -> None:
        self._learner_id, self._expected, self._snapshot = session.learner_id, expected, snapshot
        self._run_state = partial(run_state.ask, session.syncer, _ANSWER_S, session.keys, need_all=False)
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
            present = self._run_state().learners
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
