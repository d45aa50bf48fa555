"""Makes the epochs, the schedule and the end of Lightning's Trainer follow the whole run."""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import SequentialSampler

from diloco._base.around import around, replace
from diloco._loop.evaluation import on_global_weights
from diloco._loop.handle import LearnerHandle
from diloco._loop.plan import Plan, batches_of
from diloco._loop.schedule import FirstValues, Schedule
from diloco._loop.tokens import tokens_or_samples
from diloco.data import ShareLoader
from diloco.integrations._frameworks import lightning as framework
from diloco.integrations._unchanged.finale import TrainerFinale
from diloco.integrations._unchanged.lightning.missed_epoch import end_missed_epoch, savers_of
from diloco.integrations._unchanged.manual_rates import methods_that_set_rate
from diloco.integrations._unchanged.run_step import RunStep
from diloco.integrations._unchanged.script import UnchangedScript
from diloco.integrations.lightning import DiLoCoCallback, data_ranks, is_a, set_global_step

_OWN_STEP = "diloco_step"  # in a checkpoint
_REFUSED_CALLBACKS = ("LearningRateFinder", "BatchSizeFinder", "StochasticWeightAveraging")


class LightningDriver(DiLoCoCallback):
    """Joins the Trainer, whose `current_epoch` becomes the run's. `global_step` counts one learner's steps."""

    def __init__(self, script: UnchangedScript) -> None:
        super().__init__(
            share=False, recover=True, split_replicas=None, tokens=lambda batch: self._plan.tokens_of(batch)
        )
        self._script = script
        self._epochs: _Epochs | None = None
        self._has_global_weights = self._has_missed_end = self._stops_early = False
        self._validations = 0
        self._schedules: list[tuple[Any, Schedule]] = []  # with Lightning's configuration of each
        self._loaded_at: tuple[Any, Any] = {}, {}  # the epochs and the batches of a checkpoint
        self._lifted: list[tuple[Any, str, int]] = []
        self._own_step: int | None = None  # of a checkpoint that a learner has written
        self._validated: set[str] = set()  # the names of the metrics that validations report

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        super().setup(trainer, pl_module, stage)
        if stage == "fit":
            _refuse_unsupported(trainer)
            self._trainer = trainer
            self._step = RunStep([*pl_module.modules(), *trainer.callbacks])
            for stopper in trainer.early_stopping_callbacks:
                around(stopper, "_run_early_stopping_check", partial(self._check_early_stop, stopper))
            around(trainer._data_connector, "_prepare_dataloader", self._make_plan)

    def _make_plan(self, prepare: Callable[..., Any], plain: Any, shuffle: bool, mode: str) -> Any:
        trainer = self._trainer
        if mode != "train":
            return prepare(plain, shuffle=shuffle, mode=mode)
        if self._epochs is not None:
            raise _refusal("several training loaders. Combine their datasets into one")
        batches, accumulated = batches_of(plain, data_ranks(trainer)), trainer.accumulate_grad_batches
        limit = _limit_of(trainer, plain, batches.per_epoch)
        epochs = math.inf if trainer.max_epochs in (None, -1) else trainer.max_epochs
        steps = math.inf if trainer.max_steps < 0 else trainer.max_steps
        if limit:
            steps, epochs = min(steps, epochs * math.ceil(limit / accumulated)), math.inf
        self._plan: Plan = Plan(batches, steps, epochs, accumulated, tokens_or_samples(plain.batch_size), limit)
        self._epochs = _Epochs(self._plan, plain, trainer.fit_loop)
        return self._epochs

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        super().on_fit_start(trainer, pl_module)
        firsts = {one.scheduler.optimizer: FirstValues(one.scheduler.optimizer) for one in trainer.lr_scheduler_configs}
        for config in trainer.lr_scheduler_configs:
            is_torchs = isinstance(config.scheduler, LRScheduler)
            if is_a(config.scheduler, "ReduceLROnPlateau") or (config.interval == "epoch" and not is_torchs):
                continue
            if not (is_torchs and pl_module.automatic_optimization):
                raise _refusal("a scheduler that the module steps itself. Let Lightning step one of torch's")
            self._schedules.append((config, Schedule(config.scheduler, firsts[config.scheduler.optimizer])))

    def _join(self, trainer: Any, pl_module: Any) -> None:
        super()._join(trainer, pl_module)
        self._learner = LearnerHandle(self.optimizer)
        self._learner.follow_run()

    def _shares(self, trainer: Any) -> list[ShareLoader]:
        return [self._plan.loader]

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        super().on_load_checkpoint(trainer, pl_module, checkpoint)
        for wanted, own in self._folders(trainer):
            _move_paths(checkpoint, wanted, own)
        self._own_step = checkpoint.get(_OWN_STEP)
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        self._loaded_at = loop.get("epoch_progress", {}), loop.get("epoch_loop.batch_progress", {})

    def _folders(self, trainer: Any) -> Iterator[tuple[str, str]]:
        """Yields the script's and the learner's folder of each ModelCheckpoint, whose state must name its own."""
        for saver in savers_of(trainer):
            if (own := saver.dirpath) and "://" not in own:
                yield os.path.realpath(self._script.outputs.place_of_copy(Path(own))), own

    def _resume(self, trainer: Any) -> None:
        """Tells the plan where the script's checkpoint stands, and lets `global_step` count this learner's steps."""
        epochs, batches = self._loaded_at
        if epochs and batches and self._epochs is not None:
            read = batches["current"]["processed"] / (self._epochs.length or math.inf)
            part = 1 if batches["is_last_batch"] else min(1, read)
            self._plan.resume(epochs["current"]["started"] - 1 + part, trainer.global_step)
        if self._own_step is not None:
            set_global_step(trainer, self._own_step)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Gives the checkpoint the run's step and batch, from which the script can resume without diloco."""
        super().on_save_checkpoint(trainer, pl_module, checkpoint)
        for wanted, own in self._folders(trainer):
            _move_paths(checkpoint, own, wanted)
        if self._epochs is None or not self._plan.has_begun or self._plan.budget:
            return
        checkpoint[_OWN_STEP], loop = trainer.global_step, trainer.fit_loop
        set_global_step(trainer, self._plan.steps_done)
        checkpoint["global_step"], saved = trainer.global_step, checkpoint["loops"]["fit_loop"]
        saved.update({key: value for key, value in loop.state_dict().items() if key.startswith("epoch_loop.")})
        set_global_step(trainer, checkpoint[_OWN_STEP])
        batches = saved["epoch_loop.batch_progress"]
        read = int(self._plan.read - trainer.current_epoch * self._epochs.length)
        if not batches["is_last_batch"] and (others := read - batches["current"]["ready"]) > 0:
            batches["current"] = {name: count + others for name, count in batches["current"].items()}

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        loop = trainer.fit_loop
        self._has_position, loop._data_fetcher.prefetch_batches = True, 0
        self._resume(trainer)
        super().on_train_start(trainer, pl_module)
        self._plan.begin(self._learner)
        self._plan.set_apart(self._script.seeds)
        self._step.follow(lambda: self._plan.steps_done, lambda: trainer.global_step, partial(set_global_step, trainer))
        self._finale = TrainerFinale(self._script, self._plan, self._learner)
        self._has_missed_end = self._plan.is_done
        for stopper in trainer.early_stopping_callbacks if self._finale.state.is_extended else ():
            framework.renew_patience(stopper)
        if self._plan.budget:
            self._lifted = [
                _lift_limit(trainer, loop, "max_epochs"),
                _lift_limit(trainer, loop.epoch_loop, "max_steps"),
            ]
            if trainer.progress_bar_callback:  # It would count the steps that are left until max_steps.
                _pin(trainer.progress_bar_callback, "total_train_batches", trainer.num_training_batches)
        around(loop.epoch_loop.val_loop, "run", self._validate)
        around(trainer, "save_checkpoint", self._on_global_weights)
        around(loop, "on_advance_end", self._end_epoch)
        self._enter_epoch()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if not trainer.fit_loop._should_accumulate():
            self._plan.after_step()
            self._follow()
        super().on_train_batch_end(trainer, pl_module, outputs, batch, batch_idx)
        if isinstance(trainer.val_check_interval, float):  # a part of the run's epoch
            before, self._validations = self._validations, self._due_validations()
            trainer.val_check_batch = 1 if trainer.is_last_batch or self._validations > before else sys.maxsize

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Validates and saves the last weights if the run has ended while this learner was away."""
        super().on_train_end(trainer, pl_module)
        if self._has_missed_end and self._finale.state.metrics is None:
            set_global_step(trainer, max(trainer.global_step, self._plan.steps_per_learner))
            counters, ended = trainer.fit_loop.epoch_progress.current, self._plan.has_read_all
            counters.completed -= ended  # The last validation belongs to the last epoch.
            end_missed_epoch(trainer, self._learner)
            counters.completed += ended

    def leave(self) -> None:
        """Takes this callback out of the Trainer, which may then fit again."""
        self._trainer.callbacks.remove(self)
        self._trainer.should_stop = self._stops_early
        for loop, name, limit in self._lifted:
            if getattr(loop, name) == -1:  # Otherwise the script has set a new one.
                setattr(loop, name, limit)

    def conclude(self) -> None:
        """Stores the metrics with which fit() has ended. A repeat of a complete training gets those of that one."""
        if self._epochs is not None and self._plan.has_begun:
            metrics = self._trainer.callback_metrics
            metrics.update({name: torch.tensor(value) for name, value in (self._finale.state.metrics or {}).items()})
            self._finale.state.store({name: one.tolist() for name, one in metrics.items() if torch.is_tensor(one)})

    def borrow_metrics(self) -> None:
        """Gives a learner that has missed the end the training's metrics. Call it once the others have concluded."""
        if self._has_missed_end:
            for name, value in self._learner.ranks.of_leader(self._finale.state.metrics_of_others).items():
                for metrics in (self._trainer.callback_metrics, self._trainer.logged_metrics):
                    metrics.setdefault(name, torch.tensor(value))

    def _due_validations(self) -> int:
        """Returns how many validations the run has passed in this epoch, without the one at its end."""
        assert self._epochs is not None
        part, length = self._trainer.val_check_interval, self._epochs.length
        if not (isinstance(part, float) and part and length):
            return 0
        return min(int((self._plan.read / length - self._trainer.current_epoch) / part + 1e-9), int(1 / part) - 1)

    def _end_epoch(self, end: Callable[[], None]) -> None:
        end()
        if not self.optimizer.learner.closed:
            self._enter_epoch()

    def _enter_epoch(self) -> None:
        assert self._epochs is not None
        counters = self._trainer.fit_loop.epoch_progress.current
        counters.ready = counters.started = counters.processed = counters.completed = self._epochs.number
        self._validations = self._due_validations()
        self._follow()

    def _follow(self) -> None:
        assert self._epochs is not None
        trainer, plan, length = self._trainer, self._plan, self._epochs.length
        epoch = plan.step * plan.accumulated // length if plan.budget and length else trainer.current_epoch
        for config, schedule in self._schedules:
            schedule.go_to((plan.step if config.interval == "step" else epoch) // config.frequency)
        if plan.is_done:
            trainer.should_stop, trainer.fit_loop.min_epochs, trainer.fit_loop.epoch_loop.min_steps = True, None, None
            self._finish(trainer, trainer.lightning_module)

    def _check_early_stop(self, stopper: Any, check: Callable[[Any], None], trainer: Any) -> None:
        """Lets the callback count its patience, and takes its decision back if another learner decides."""
        if self._plan.has_begun and self._finale.evaluations.is_too_early:
            return
        was_stopping, before, trainer.should_stop = trainer.should_stop, framework.verdict_of(stopper), False
        check(trainer)
        if trainer.should_stop and (was_stopping or self._finale.may_stop_early()):
            self._stops_early = True
        else:
            trainer.should_stop = was_stopping
            vars(stopper).update(before)

    def _finish(self, trainer: Any, pl_module: Any) -> None:
        if not (self._learner.closed or trainer.received_sigterm) and (self._stops_early or self._plan.is_done):
            for name in {saver.monitor for saver in savers_of(trainer)} - self._validated:
                if name in trainer.callback_metrics:
                    self.optimizer.report(name, trainer.callback_metrics[name])
            self._finale.prepare(early=self._stops_early)
        super()._finish(trainer, pl_module)

    def _validate(self, validate: Callable[[], Any]) -> Any:
        self._finale.evaluations.begin()
        results = self._on_global_weights(validate)
        for metrics in results:
            self._validated |= metrics.keys()
            for name, value in metrics.items():
                self.optimizer.report(name, float(value))
        return results

    def _on_global_weights(self, call: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if self._has_global_weights:  # A validation may save a checkpoint.
            return call(*arguments, **options)
        self._has_global_weights = True
        try:
            with on_global_weights(self.optimizer, self._trainer.lightning_module):
                return call(*arguments, **options)
        finally:
            self._has_global_weights = False


class _Epochs:
    """Stands in for the training loader. It has the length of a whole epoch, from which modules plan their schedule."""

    def __init__(self, plan: Plan, plain: Any, loop: Any) -> None:
        self._plan, self._loop = plan, loop
        self.dataset, self.batch_size, self.length = plain.dataset, plain.batch_size, plan.limit or plan.per_epoch

    @property
    def number(self) -> int:
        """The run's epoch, or the one before it if that still lacks its validation. Such an epoch has one batch."""
        return self._plan.script_epoch - self._plan.owes_evaluation

    def __len__(self) -> int:
        if not self._plan.per_epoch:
            raise TypeError("a stream has no length")
        return math.ceil(self._plan.per_epoch)

    def __iter__(self) -> Iterator[Any]:
        plan, fetcher = self._plan, self._loop._data_fetcher
        if not plan.has_begun:
            return
        number = self.number
        for batch in plan.endless():
            if is_last := plan.script_epoch > number:
                fetcher.length = fetcher.fetched + 1
            yield batch
            if is_last:
                return


def _move_paths(checkpoint: dict[str, Any], old: str, new: str) -> None:
    """Changes the folder in the state of the ModelCheckpoint that has the old one."""

    def moved(value: Any) -> Any:
        if isinstance(value, dict):
            return {moved(key): moved(one) for key, one in value.items()}
        return new + value.removeprefix(old) if isinstance(value, str) and value.startswith(old) else value

    for key, state in checkpoint.get("callbacks", {}).items():
        if state.get("dirpath") == old:
            checkpoint["callbacks"][key] = moved(state)


def _lift_limit(trainer: Any, loop: Any, name: str) -> tuple[Any, str, int]:
    """Takes a limit from a loop, and returns it. The Trainer still shows it, since scripts compute their progress."""
    _pin(trainer, name, limit := getattr(trainer, name))
    setattr(loop, name, -1)
    return loop, name, limit


def _pin(owner: Any, name: str, value: Any) -> None:
    """Fixes the value of a read-only property for one object."""
    usual = getattr(type(owner), name)
    replace(type(owner), name, property(lambda one: value if one is owner else usual.__get__(one)))


def _limit_of(trainer: Any, plain: Any, per_epoch: float) -> int:
    """Returns the batches to which the script cuts an epoch, or 0."""
    given, whole = trainer.limit_train_batches, math.ceil(per_epoch)
    limit = given if isinstance(given, int) else int(given * whole)
    if limit == 0 or limit >= whole > 0:
        return 0
    if isinstance(plain.sampler, SequentialSampler) and trainer.max_epochs != 1:
        raise _refusal("limit_train_batches over data that are not shuffled. Give the loader a Subset")
    return limit


def _refuse_unsupported(trainer: Any) -> None:
    found = {
        "reload_dataloaders_every_n_epochs": trainer.reload_dataloaders_every_n_epochs,
        "overfit_batches": trainer.overfit_batches,
        **{name: any(is_a(one, name) for one in trainer.callbacks) for name in _REFUSED_CALLBACKS},
    }
    if names := [name for name, used in found.items() if used]:
        raise _refusal(f"{' and '.join(names)}. Leave that out")
    for one in (trainer.lightning_module, *trainer.callbacks):
        if method := next(methods_that_set_rate(type(one), "global_step"), None):
            raise _refusal(f"a learning rate that {method} sets from global_step. Use a scheduler such as LambdaLR")


def _refusal(what: str) -> ValueError:
    return ValueError(f"--trainer cannot divide among learners the training of a Lightning script with {what}")
