"""Makes a Trainer's schedule and its end follow the whole run."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from transformers import TrainerCallback

from diloco._base.display.waiting import WaitLine
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import report
from diloco._learner.parts.session import Session
from diloco.integrations._around import around
from diloco.integrations._batches import Batches
from diloco.integrations._trainer import JoinedTrainer
from diloco.integrations._unchanged.plan import Plan
from diloco.integrations._unchanged.stretched import Stretched, stretch
from diloco.learner import runtime_of

_ASK_EVERY_S = 0.2


class Pace(TrainerCallback):
    """Moves the Trainer's schedule and ends its training by the run's progress.

    It comes before all other callbacks. `global_step` still counts one learner's steps.
    """

    def __init__(self, joined: JoinedTrainer, *, finishes_last: bool) -> None:
        self._joined, self._finishes_last = joined, finishes_last
        self._max_steps, self._progress = joined.trainer.args.max_steps, 0.0
        around(joined.trainer, "get_train_dataloader", self._make_plan)
        around(joined.trainer, "get_batch_samples", self._take_batches)
        if not joined.trainer.is_deepspeed_enabled:  # whose engine loads the scheduler
            around(joined.trainer, "_load_optimizer_and_scheduler", self._load)

    def _make_plan(self, make: Callable[[], Batches]) -> Plan:
        args = self._joined.trainer.args
        args.max_steps = sys.maxsize  # join() leases data only with a number of steps
        self._plan = Plan(self._joined, make(), self._max_steps)
        args.max_steps = self._plan.steps
        self._joined.has_position = True  # The run has it, so none is derived from tokens.
        return self._plan

    def _take_batches(self, take: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Takes a step's batches, and ends the epoch if there are none, or the Trainer would ask at every step."""
        batches, items = take(*arguments, **options)
        self._joined.trainer.control.should_epoch_stop |= not batches
        return batches, items

    def _load(self, load: Callable[[str | None], None], checkpoint: str | None) -> None:
        """Loads a checkpoint without its scheduler's position.

        Under a larger budget the checkpoint's scheduler is ahead of the run, and could not step back.
        """
        stretch(self._joined.trainer)
        load(checkpoint)

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        args.max_steps, self._resumed_at = self._max_steps, state.global_step
        stretch(self._joined.trainer)

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if self._plan.has_begun:
            return
        runtime = runtime_of(self._joined.wrapper().learner)
        runtime.tokens_to_repeat = 0  # Even without a donor, the schedule does not start over.
        self._session = session = runtime.session
        self._plan.begin(session)
        self._follow(state)
        if self._resumed_at and not self._progress and session.ranks.rank == 0:
            text = f"the checkpoint is at step {self._resumed_at} and the run is new, so the schedule begins again"
            session.warn("schedule-restarts", text)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        before = self._progress
        self._follow(state)
        for name in ("logging_steps", "eval_steps", "save_steps"):
            if 0 < (part := getattr(args, name) or 0) < 1:  # of the whole training
                setattr(state, name, 1 if self._progress // part > before // part else sys.maxsize)
        self._end_if_done(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self._session.closed:
            self._end_if_done(args, state, control)

    def _follow(self, state: Any) -> None:
        plan, scheduler = self._plan, self._joined.trainer.lr_scheduler
        progress = self._progress = max(self._progress, plan.progress)  # It waits while lost work is made up for.
        state.epoch, state.max_steps = plan.epoch, max(plan.steps, state.global_step + 1)
        if isinstance(scheduler, Stretched):
            step = round(progress * plan.steps, 6)
            scheduler.go_to(step if step < plan.steps else plan.steps - 1)

    def _end_if_done(self, args: Any, state: Any, control: Any) -> None:
        if not self._plan.is_done:
            return
        state.max_steps, control.should_training_stop = state.global_step, True
        control.should_evaluate |= args.eval_strategy == "steps"
        control.should_save |= args.save_strategy == "steps"
        if self._finishes_last and not self._plan.budget:
            _wait_for_the_others(self._session)


def _wait_for_the_others(session: Session) -> None:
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
