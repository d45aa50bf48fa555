"""Makes a Trainer's schedule and its end follow the whole run."""

from __future__ import annotations

import copy
import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_utils import TrainOutput

from diloco._base.around import around, replace
from diloco._loop.handle import LearnerHandle
from diloco._loop.plan import Plan
from diloco._loop.schedule import FirstValues, Schedule, follows_metric, follows_run
from diloco._loop.share import LoaderShare
from diloco._loop.toolkit import replacing
from diloco.integrations._frameworks import transformers as framework
from diloco.integrations._hugging_face.batches import divided_batches, on_device
from diloco.integrations._hugging_face.trainer import POSITION, JoinedTrainer
from diloco.integrations._shared.finale import TrainerFinale
from diloco.integrations._shared.run_step import RunStep


class TrainerPlan:
    """Gives the Trainer its batches, moves its schedule, and ends its training by the run's progress.

    The callback passes its events on before it handles them itself. `global_step` still counts one learner's steps.
    """

    def __init__(self, joined: JoinedTrainer, share: LoaderShare | None) -> None:
        self._joined, self._share, trainer = joined, share, joined.trainer
        self._step = RunStep([trainer, *trainer.model.modules(), *trainer.callback_handler.callbacks])
        self._is_in_train = self._trains = self._is_repeat = False
        framework.make_short_steps(trainer)
        around(trainer, "evaluate", self._evaluate)
        around(trainer, "get_train_dataloader", self._make_plan)
        around(trainer, "get_batch_samples", self._take_batches)
        around(trainer.callback_handler, "on_step_end", self._end_step)
        around(trainer, "_load_optimizer_and_scheduler", self._load)
        around(trainer, "_load_rng_state", self._load_random_state)
        around(trainer, "_maybe_log_save_evaluate", self._unless_repeat)
        replace(trainer.args, "ignore_data_skip", True)  # The loader starts at its position without reading.

    def train(self, train: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        args = self._joined.trainer.args
        self._counted_at: int | None = -1  # the step of the last evaluation, if that has counted for the patience
        self._best_to_beat: float | None = None
        self._schedule: Schedule | None = None
        self._own_step: int | None = None  # of a checkpoint that a learner has written
        self._max_steps, self._is_in_train = args.max_steps, True
        try:
            return self._conclude(train(*arguments, **options))
        finally:
            args.max_steps, self._is_in_train, self._trains, self._is_repeat = self._max_steps, False, False, False
            if self._schedule:
                self._schedule.release()

    def _make_plan(self, make: Callable[[], Any]) -> Any:
        if not self._is_in_train:
            return make()
        joined, args = self._joined, self._joined.trainer.args
        batches = divided_batches(joined.trainer, make, self._share)
        steps, epochs = (self._max_steps, math.inf) if self._max_steps > 0 else (math.inf, args.num_train_epochs)
        self._plan = Plan(batches, steps, epochs, args.gradient_accumulation_steps)
        args.max_steps = self._plan.steps  # It stays until train() returns, since some versions read it in each epoch.
        joined.loader, joined.generates_every = batches.loader, batches.repeats if batches.are_prompts else 0
        return self._plan

    def _take_batches(self, take: Callable[..., Any], /, source: Iterator[Any], *more: Any, **named: Any) -> Any:
        """Takes a step's batches, and ends the epoch if there are none, or the Trainer would ask at every step."""
        batches, items = take(on_device(source, self._joined.trainer.accelerator), *more, **named)
        self._joined.trainer.control.should_epoch_stop |= not batches
        return batches, items

    def _unless_repeat(self, call: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        if not self._is_repeat:
            call(*arguments, **options)

    def _load(self, load: Callable[[str | None], None], checkpoint: str | None) -> None:
        """Loads a checkpoint without its scheduler's position.

        Under a larger budget the checkpoint's scheduler is ahead of the run, and could not step back.
        """
        if not self._joined.trainer.is_deepspeed_enabled:  # whose engine loads the scheduler
            self._take_schedule()
        load(checkpoint)
        if checkpoint and Path(checkpoint, POSITION).exists():  # A learner has named it after its own steps.
            number = Path(checkpoint).name.rpartition("-")[2]
            self._own_step = int(number) if number.isdecimal() else None

    def _load_random_state(self, load: Callable[[str | None], None], checkpoint: str | None) -> None:
        load(checkpoint)  # All learners may have the same one.
        if self._plan.has_begun:
            self._plan.set_apart()

    def on_save(self, args: Any, state: Any) -> None:
        """Gives the checkpoint the run's step, so that the script resumes at the right place without diloco."""
        file = Path(args.output_dir, f"checkpoint-{state.global_step}", "trainer_state.json")
        if self._plan.has_begun and args.should_save and file.exists():
            shown = type(state).load_from_json(file)
            shown.global_step, shown.max_steps = self._plan.steps_done, self._plan.steps
            shown.compute_steps(args, shown.max_steps)
            with replacing(file, durable=False) as draft:
                shown.save_to_json(draft)

    def _take_schedule(self) -> None:
        trainer = self._joined.trainer
        own = getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)  # accelerate wraps DeepSpeed's
        if not (follows_metric(own) or follows_run(own) or (self._schedule and self._schedule.moved is own)):
            self._schedule = Schedule(own, FirstValues(trainer.optimizer), is_smooth=trainer._created_lr_scheduler)

    def on_train_begin(self, state: Any) -> None:
        steps, own = state.global_step, self._own_step
        if steps_of_epoch := math.ceil(self._plan.per_epoch / self._plan.accumulated):
            state.num_train_epochs = math.ceil(self._plan.steps / steps_of_epoch)  # The Trainer sees only a stream.
        self._learner = LearnerHandle(self._joined.wrapper())
        self._take_schedule()
        self._learner.follow_run()
        self._plan.resume(_epochs_read(state.epoch or 0.0, self._plan.per_epoch), steps)
        self._plan.uses_epochs = uses_epochs(self._joined.trainer)
        if own is not None:
            framework.go_to_step(self._joined.trainer, own)

    def on_epoch_begin(self, state: Any) -> None:
        if not self._plan.has_begun:
            self._begin(state)
        self._epoch = self._plan.whole_epochs

    def _begin(self, state: Any) -> None:
        learner, self._trains = self._learner, True
        self._plan.begin(learner)
        self._plan.set_apart()
        self._step.follow(
            lambda: self._plan.steps_done, lambda: state.global_step, partial(setattr, state, "global_step")
        )
        self._finale = TrainerFinale(self._plan, learner)
        if self._finale.state.metrics is not None:
            self._is_repeat, self._final_log = True, state.log_history[:]
        elif self._plan.is_done:  # Its last checkpoint must not replace its best one.
            least = max(self._plan.steps_per_learner, (state.best_global_step or 0) + 1)
            framework.go_to_step(self._joined.trainer, max(state.global_step, least))
        else:  # A donor may have made fewer steps than the checkpoints of this learner are named after.
            least = max(state.best_global_step or 0, self._own_step or 0)
            framework.go_to_step(self._joined.trainer, max(state.global_step, least))
        for callback in self._joined.trainer.callback_handler.callbacks:
            if isinstance(callback, EarlyStoppingCallback):
                around(callback, "on_evaluate", self._count_patience)
                if self._finale.state.is_extended:
                    callback.early_stopping_patience_counter = 0
        self._follow(state)

    def _end_step(self, end: Callable[..., Any], /, args: Any, state: Any, control: Any, **options: Any) -> Any:
        """Ends a step for all callbacks, and then the epoch that the run has ended while this learner was away."""
        owes_evaluation, handler = self._plan.owes_evaluation, self._joined.trainer.callback_handler
        control = end(args, state, control, **options)
        if not owes_evaluation or control.should_training_stop:
            return control
        state.epoch = float(int(state.epoch))
        return handler.on_epoch_begin(args, state, handler.on_epoch_end(args, state, control))

    def on_step_end(self, args: Any, state: Any, control: Any) -> None:
        before = self._plan.progress
        self._plan.after_step()
        self._follow(state)
        for name in ("logging_steps", "eval_steps", "save_steps"):
            if 0 < (part := getattr(args, name) or 0) < 1:  # of the whole training
                setattr(state, name, 1 if self._plan.progress // part > before // part else sys.maxsize)
        self._end_if_done(args, state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any) -> None:
        if self._trains and not self._learner.closed:
            if self._plan.whole_epochs > self._epoch and not control.should_training_stop:
                state.epoch = float(self._plan.whole_epochs)  # Scripts name their files by it.
            self._end_if_done(args, state, control)

    def _conclude(self, result: Any) -> Any:
        """Returns the result of train(). A repeat of a complete training has the result and the log of that one."""
        if not (self._plan.has_begun and isinstance(result, TrainOutput)):
            return result
        log = self._joined.trainer.state.log_history
        if (metrics := self._finale.state.metrics) is None:
            metrics = result.metrics
            if not self._learner.steps:  # The Trainer would report a loss of 0.
                losses = [entry["loss"] for entry in log if "loss" in entry]
                of_others = self._learner.ranks.of_leader(self._finale.state.metrics_of_others)
                loss = of_others.get("train_loss", fmean(losses) if losses else math.nan)
                metrics["train_loss"] = log[-1]["train_loss"] = loss
            self._finale.state.store(metrics)
        else:
            log[:] = self._final_log
        return result._replace(training_loss=metrics.get("train_loss", result.training_loss), metrics=metrics)

    def _count_patience(self, count: Callable[..., None], /, args: Any, state: Any, *more: Any, **named: Any) -> None:
        """Shows EarlyStoppingCallback only the evaluations that count, and the best metric as of the previous one."""
        if self._counted_at not in (None, state.global_step):
            self._best_to_beat = state.best_metric
        self._counted_at = None if self._finale.evaluations.is_too_early else state.global_step
        if self._counted_at is not None:
            (shown := copy.copy(state)).best_metric = self._best_to_beat
            count(args, shown, *more, **named)

    def _follow(self, state: Any) -> None:
        plan = self._plan
        state.epoch, state.max_steps = plan.position, max(plan.steps, state.global_step + 1)
        if self._schedule:
            self._schedule.go_to(plan.step)

    def _evaluate(self, evaluate: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Evaluates, and ends the whole run if a callback of the learner that decides stops because of the result."""
        trainer = self._joined.trainer
        was_stopping = trainer.control.should_training_stop
        if self._trains:
            self._finale.evaluations.begin()
        metrics = evaluate(*arguments, **options)
        if self._trains and not self._learner.closed and trainer.control.should_training_stop:
            if self._finale.may_stop_early():
                self._trains = False
                self._finale.prepare(early=True)
            else:
                trainer.control.should_training_stop = was_stopping
        return metrics

    def _end_if_done(self, args: Any, state: Any, control: Any) -> None:
        if not self._plan.is_done:
            return
        control.should_training_stop = True
        if not self._plan.early_stop.is_repeat:
            state.max_steps = state.global_step
        control.should_evaluate |= args.eval_strategy == "steps"
        control.should_save |= args.save_strategy == "steps"
        self._finale.prepare(early=False)


def _epochs_read(epoch: float, per_epoch: float) -> float:
    """Converts the Trainer's epoch, in which a short last batch counts as a whole one or as none, to one of samples."""
    whole, part = divmod(epoch, 1)
    for length in (math.ceil(per_epoch), math.floor(per_epoch)):
        if length and math.isclose(batches := part * length, round(batches), abs_tol=1e-6):
            return whole + round(batches) / per_epoch
    return epoch


def uses_epochs(trainer: Any) -> bool:
    """Returns whether the script evaluates, or may do something else after each epoch."""
    kinds = [type(one) for one in trainer.callback_handler.callbacks]
    own = [kind for kind in kinds if kind.__module__.partition(".")[0] not in ("diloco", "transformers")]
    has_hook = any(getattr(kind, "on_epoch_end", None) is not TrainerCallback.on_epoch_end for kind in own)
    args = trainer.args
    return has_hook or args.eval_strategy != "no" or "epoch" in (args.save_strategy, args.logging_strategy)
