"""How the learners of an unchanged script end together."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

from diloco._base.config import variable
from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import report
from diloco._base.shard_status import EARLY_STOP, has_stopped_early
from diloco._checkpoint.run_directory import RunDirectory
from diloco._learner.parts.session import Session
from diloco.learner import runtime_of
from diloco.optimizer import DiLoCoOptimizer

_ASK_EVERY_S, _LOOK_EVERY_S = 0.2, 2.0


def site_directory() -> RunDirectory:
    """Returns the directory that has the folders of this site's learners."""
    return RunDirectory(Path(variable("DILOCO_LEARNER_DIR")).parents[1])


def leads_site() -> bool:
    """Returns whether this is the first learner of its site."""
    return variable("DILOCO_SHARE").startswith("0/")


def is_next_in_line(session: Session) -> bool:
    """Returns whether all earlier learners of the site are away without having finished."""
    stem, _, index = session.learner_id.rpartition("-")
    earlier = {f"{stem}-{one}" for one in range(int(index))}
    with suppress(OSError, ValueError):
        rows = session.status()["learners"]
        return all(row["state"] == "gone" and not row["finished"] for row in rows if row["id"] in earlier)
    return False


def last_metrics(session: Session) -> dict[str, float]:
    """Returns the last value that any learner has reported for each metric. All ranks call it together."""

    def ask() -> dict[str, float]:
        with suppress(OSError, ValueError):
            return {name: one["value"] for name, one in session.status()["figures"].items() if one["value"] is not None}
        return {}

    return session.ranks.of_leader(ask)


class EarlyStop:
    """Passes one script's decision to stop on to all learners. It travels as a metric, which any site may report.

    Of a site's connected learners, only the first decides. Each evaluates at a slightly different moment, so the first
    of many to lose its patience would do so sooner than the script alone. The decision holds for the same `plan` until
    the script has run to its end, so that a script which fails after its stop does not train on when it is repeated.

    Attributes:
        is_repeat: Whether the site had decided before this process began.
    """

    def __init__(self, optimizer: DiLoCoOptimizer, plan: str) -> None:
        self._optimizer, self._session = optimizer, runtime_of(optimizer.learner).session
        self._is_heard = self.is_due = False
        self._ask_at, self._decides = 0.0, leads_site()
        if self._session.ranks.rank == 0:
            self._ask()
        self.look()
        self._plan, self._file = plan, site_directory().unfinished_script
        self.is_repeat = self._session.ranks.of_leader(self._is_recorded)
        if self.is_repeat:
            self.announce()

    def is_ours_to_decide(self) -> bool:
        """Returns whether this learner's script may end the run. All ranks call it together."""
        self._decides = self._decides or self._session.ranks.of_leader(lambda: is_next_in_line(self._session))
        return self._decides

    def announce(self) -> None:
        self.is_due = True
        if self.is_ours_to_decide():
            self._optimizer.report(EARLY_STOP, 1.0)
            with suppress(OSError), self._file.open("r+") as file:
                file.write(self._plan)
                file.truncate()

    def look(self) -> None:
        """Updates `is_due` without waiting for the syncer. All ranks call it together."""
        self.is_due = self.is_due or self._session.ranks.of_leader(self._latest)

    def _is_recorded(self) -> bool:
        with suppress(OSError, ValueError):
            return self._file.read_text() == self._plan
        return False

    def _latest(self) -> bool:
        if time.monotonic() > self._ask_at:
            self._ask_at = float("inf")
            threading.Thread(target=self._ask, name="diloco-early-stop").start()
        return self._is_heard

    def _ask(self) -> None:
        with suppress(OSError, ValueError):
            self._is_heard = has_stopped_early(self._session.status())
        self._ask_at = time.monotonic() + _LOOK_EVERY_S


def wait_for_the_others(session: Session) -> None:
    """Waits until the other learners have finished.

    Without a budget the syncer does not hold a learner back, and the model that it pushes would lack their work.
    """
    patience = Patience(PAUSE_S)
    line = WaitLine("the other learners to finish", lambda text: session.warn("long-wait", text))

    def they_train() -> bool:
        try:
            status = session.status()
        except ConnectionError:
            return False
        others = [row for row in status["learners"] if row["id"] != session.learner_id and row["state"] != "gone"]
        late = [row["id"] for row in others if row["step"] and not row["finished"]]
        line.show()
        if late and not patience.lasts(time.monotonic(), late, max(row["step_s"] for row in others)):
            session.warn("finished-late", f"'{late[0]}' still trains, so what this script saves lacks its last steps")
            return False
        report("waits")
        return bool(late) and status["mode"] != "lockstep"  # where they would wait for this one

    while session.ranks.of_leader(they_train):
        time.sleep(_ASK_EVERY_S)
