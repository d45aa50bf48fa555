"""How a learner ends its training."""

from __future__ import annotations

import time

from torch import nn

from diloco._base.arguments import seconds
from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import Event, report
from diloco._loop.handle import LearnerHandle, Wrapper
from diloco._loop.plan import Plan
from diloco._loop.work import await_work
from diloco._model.dtensor import reshard

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 10.0  # between two requests for the run's state, which may cross a slow link


def checked_limit(finish_s: float | None) -> float | None:
    return None if finish_s is None else seconds("finish_s", finish_s)


def await_earlier_work(plan: Plan, learner: LearnerHandle, epochs: int | None) -> None:
    """Lets the others make the iterations before a `break`, which came after so many `epochs` or within one."""
    if plan.work and not plan.budget:
        plan.early_stop.intend()
        plan.work.leave(epochs)
        await_work(plan.work, learner, lambda: learner.ranks.of_leader(learner.has_stopped_early), None, ends=True)


def prepare_end(plan: Plan, learner: LearnerHandle, *, early: bool, waits: bool) -> None:
    """Tells the others of an `early` stop, and `waits` for their work. All ranks call it together before finish()."""
    plan.end()
    if early:
        plan.early_stop.announce()
    if waits and (plan.early_stop.is_due or not plan.budget):
        _wait_for_the_others(learner)


def finish(optimizer: Wrapper, model: nn.Module, finish_s: float | None, *, is_interrupted: bool = False) -> None:
    """Waits until the learner's work is merged and the model has the global weights. A second call does nothing."""
    if optimizer.learner.closed:
        return
    for holder in LearnerHandle(optimizer).framework_states().values():
        holder.has_ended = not (is_interrupted or holder.belongs_to_weights)
    reshard(model)
    optimizer.close(finish_s, finish=True)


def _wait_for_the_others(learner: LearnerHandle) -> None:
    """Waits until the other learners have finished.

    Without a budget the syncer does not hold a learner back, and the model that it pushes would lack their work.
    """
    patience = Patience(PAUSE_S)
    line = WaitLine("the other learners to finish", lambda text: learner.warn("long-wait", text))

    def they_train() -> bool:
        try:
            run = learner.run_state()
        except ConnectionError:
            return False
        others = [one for one in run.learners.values() if one.id != learner.learner_id and one.connected]
        late = [one.id for one in others if one.step and not one.delivered]
        line.show()
        if late and not patience.lasts(time.monotonic(), late, max(one.step_s for one in others)):
            learner.warn("finished-late", f"'{late[0]}' still trains, so what this script saves lacks its last steps")
            return False
        report(Event.WAITS)
        return bool(late) and not run.first.lockstep  # where they would wait for this one

    pause_s = _FIRST_PAUSE_S
    while learner.ranks.of_leader(they_train):
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, _LONGEST_PAUSE_S)
