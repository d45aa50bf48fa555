"""Ends the training of an unchanged Trainer, in the same way for every framework."""

from __future__ import annotations

from diloco._loop.finish import prepare_end
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_run
from diloco._loop.plan import Plan
from diloco.integrations._unchanged.evaluations import Evaluations
from diloco.integrations._unchanged.final_state import FinalState
from diloco.integrations._unchanged.script import UnchangedScript


class TrainerFinale:
    """Takes a Trainer from its last step, or from an early stop, to the rest of its script.

    Make it once the plan has begun. All ranks call each method together. A driver calls prepare(), finishes the
    learner, and calls the script's end_training() before that saves its model.

    Attributes:
        evaluations: Says which evaluations count for the Trainer's patience.
        state: What the Trainer knows at its end, and knew at the end of an earlier launch.
    """

    def __init__(self, script: UnchangedScript, plan: Plan, learner: LearnerHandle) -> None:
        self._plan, self._learner = plan, learner
        self.evaluations, self.state = Evaluations(learner), FinalState(script.records, learner, plan)

    def may_stop_early(self) -> bool:
        """Returns whether the run stops if a callback asks for that now. Otherwise the driver takes the wish back."""
        return not self.evaluations.is_too_early and self._plan.early_stop.is_ours_to_decide()

    def prepare(self, *, early: bool) -> None:
        prepare_end(self._plan, self._learner, early=early, waits=leads_run())
        self.state.store()
