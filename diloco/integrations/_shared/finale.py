"""Ends the training of a Trainer, in the same way for every framework."""

from __future__ import annotations

from diloco._loop.finish import prepare_end
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_run
from diloco._loop.plan import Plan
from diloco.integrations._shared.evaluations import Evaluations
from diloco.integrations._shared.final_state import FinalState

_completed: dict[tuple[str, str], float] = {}  # the steps that this process has seen to their end, by learner and data


class TrainerFinale:
    """Takes a Trainer from its last step, or from an early stop, to the end of the run.

    Make it once the plan has begun, and call prepare() before the learner finishes. All ranks call its methods.

    Attributes:
        evaluations: Says which evaluations count for the Trainer's patience.
        state: What the Trainer knows at its end, and knew at the end of an earlier launch.
    """

    def __init__(self, plan: Plan, learner: LearnerHandle) -> None:
        self._plan, self._learner, self._key = plan, learner, (learner.learner_id, plan.stage)
        if plan.is_done and not plan.budget and plan.steps <= _completed.get(self._key, 0):
            raise ValueError(
                f"expected more than {_completed[self._key]} steps in a further training on the same data, got "
                f"{plan.steps}. Steps and epochs count from the start of the run, so add those of the earlier training"
            )
        self.evaluations, self.state = Evaluations(learner), FinalState(learner, plan)

    def may_stop_early(self) -> bool:
        """Returns whether the run stops if a callback asks for that now. Otherwise the caller takes the wish back."""
        return not self.evaluations.is_too_early and self._plan.early_stop.is_ours_to_decide()

    def prepare(self, *, early: bool) -> None:
        prepare_end(self._plan, self._learner, early=early, waits=leads_run())
        self.state.store()
        _completed[self._key] = self._plan.steps
