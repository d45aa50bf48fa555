"""Ends the training of an unchanged script, in the same way for every framework."""

from __future__ import annotations

import time

from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import report
from diloco._loop.handle import LearnerHandle
from diloco.integrations._unchanged.evaluations import Evaluations
from diloco.integrations._unchanged.final_state import FinalState
from diloco._loop.plan import Plan
from diloco.integrations._unchanged.script import UnchangedScript

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 10.0  # between two requests for the status, which may cross a slow link


class Finale:
    """Takes a learner from its last step to the rest of its script. All ranks call each method together.

    A driver calls prepare(), finishes the learner, and calls the script's end_training() before that saves its model.
    """

    def __init__(self, script: UnchangedScript, plan: Plan, learner: LearnerHandle) -> None:
        self._script, self._plan, self._learner = script, plan, learner

    def prepare(self, *, early: bool, waits: bool = True) -> None:
        """Tells the others of an `early` stop. The run's first learner then `waits` for their work."""
        self._plan.end()
        if early:
            self._plan.early_stop.announce()
        if waits and self._script.is_first and (self._plan.early_stop.is_due or not self._plan.budget):
            _wait_for_the_others(self._learner)


class TrainerFinale(Finale):
    """The finale of a Trainer, which may stop early after an evaluation. Make it once the plan has begun.

    Attributes:
        evaluations: Says which evaluations count for the Trainer's patience.
        state: What the Trainer knows at its end, and knew at the end of an earlier launch.
    """

    def __init__(self, script: UnchangedScript, plan: Plan, learner: LearnerHandle) -> None:
        super().__init__(script, plan, learner)
        self.evaluations, self.state = Evaluations(learner), FinalState(script.records, learner, plan)

    def may_stop_early(self) -> bool:
        """Returns whether the run stops if a callback asks for that now. Otherwise the driver takes the wish back."""
        return not self.evaluations.is_too_early and self._plan.early_stop.is_ours_to_decide()

    def prepare(self, *, early: bool, waits: bool = True) -> None:
        super().prepare(early=early, waits=waits)
        self.state.store()


def _wait_for_the_others(learner: LearnerHandle) -> None:
    """Waits until the other learners have finished.

    Without a budget the syncer does not hold a learner back, and the model that it pushes would lack their work.
    """
    patience = Patience(PAUSE_S)
    line = WaitLine("the other learners to finish", lambda text: learner.warn("long-wait", text))

    def they_train() -> bool:
        try:
            status = learner.status()
        except ConnectionError:
            return False
        others = [row for row in status["learners"] if row["id"] != learner.learner_id and row["state"] != "gone"]
        late = [row["id"] for row in others if row["step"] and not row["finished"]]
        line.show()
        if late and not patience.lasts(time.monotonic(), late, max(row["step_s"] for row in others)):
            learner.warn("finished-late", f"'{late[0]}' still trains, so what this script saves lacks its last steps")
            return False
        report("waits")
        return bool(late) and status["mode"] != "lockstep"  # where they would wait for this one

    pause_s = _FIRST_PAUSE_S
    while learner.ranks.of_leader(they_train):
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, _LONGEST_PAUSE_S)
