"""Makes the epochs, the schedule and the end of Lightning's Trainer follow the whole run."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import SequentialSampler

from diloco._base.around import around, replace
from diloco._base.errors import Advised
from diloco._loop.handle import LearnerHandle
from diloco._loop.plan import Plan, batches_of
from diloco._loop.schedule import FirstValues, Schedule, follows_run
from diloco._loop.share import LoaderShare
from diloco._loop.tokens import tokens_or_samples
from diloco.data import ShareLoader
from diloco.integrations._frameworks import lightning as framework
from diloco.integrations._lightning.missed_epoch import end_missed_epoch, savers_of
from diloco.integrations._lightning.trainer import data_ranks, is_a, set_global_step
from diloco.integrations._shared.finale import TrainerFinale
from diloco.integrations._shared.manual_rates import methods_that_set_rate
from diloco.integrations._shared.run_step import RunStep
from diloco.optimizer import DiLoCoOptimizer

_OWN_STEP = "diloco_step"  # in a checkpoint
_REFUSED_CALLBACKS = ("LearningRateFinder", "BatchSizeFinder", "StochasticWeightAveraging")


class FitPlan:
    """Gives one fit() its batches, moves its schedulers, and ends it by the run's progress.

    The callback passes its events on to it. `current_epoch` becomes the run's, and `global_step` counts one learner's
    steps.

    Attributes:
        has_data: Whether it has divided the training loader. It leaves a ShareLoader alone, and then has no job.
    """

    def __init__(self, trainer: Any, share: LoaderShare | None, tokens: Callable[[Any], int] | None) -> None:
        self._trainer, self._share, self._tokens = trainer, share, tokens
        self.has_data = self._has_begun = self._has_left = self._has_missed_end = self._stops_early = False
        self._validations = 0
        self._schedules: list[tuple[Any, Schedule]] = []  # with Lightning's configuration of each
        self._loaded_at: tuple[Any, Any] = {}, {}  # the epochs and the batches of a checkpoint
        self._lifted: list[tuple[Any, str, int]] = []
        self._own_step: int | None = None  # of a checkpoint that a learner has written
        self._validated: set[str] = set()  # the names of the metrics that validations report
        self._hook(trainer._data_connector, "_prepare_dataloader", self._make_plan)

    def _hook(self, owner: Any, method: str, function: Callable[..., Any]) -> None:
        """Does what around() does, until leave()."""

        def call(former: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
            return (former if self._has_left else partial(function, former))(*arguments, **options)

        around(owner, method, call)

    def _make_plan(self, prepare: Callable[..., Any], plain: Any, shuffle: bool, mode: str) -> Any:
        trainer = self._trainer
        if mode == "train" and self.has_data:
            raise _refusal("several training loaders. Combine their datasets into one")
        self._has_left |= mode == "train" and isinstance(plain, ShareLoader) and self._share is None
        if mode != "train" or self._has_left:
            return prepare(plain, shuffle=shuffle, mode=mode)
        _refuse_unsupported(trainer)
        self._step = RunStep([*trainer.lightning_module.modules(), *trainer.callbacks])
        batches, accumulated = batches_of(plain, data_ranks(trainer), self._share), trainer.accumulate_grad_batches
        limit = _limit_of(trainer, plain, batches.per_epoch)
        epochs = math.inf if trainer.max_epochs in (None, -1) else trainer.max_epochs
        steps = math.inf if trainer.max_steps < 0 else trainer.max_steps
        if limit:
            steps, epochs = min(steps, epochs * math.ceil(limit / accumulated)), math.inf
        self.tokens_of = self._tokens or tokens_or_samples(plain.batch_size)
        self._plan = Plan(batches, steps, epochs, accumulated, limit)
        self._epochs, self.has_data = _Epochs(self._plan, plain, trainer.fit_loop), True
        while states := trainer.fit_loop._combined_loader_states_to_load:  # Lightning would find no loader for them.
            if "share" in (state := states.pop()):  # It is that of a ShareLoader.
                batches.loader.load_state_dict(state)
        return self._epochs

    def note_schedulers(self) -> None:
        """Notes where they begin. A checkpoint may put them ahead of the run, and most cannot step back."""
        configs = self._trainer.lr_scheduler_configs
        firsts = {one.scheduler.optimizer: FirstValues(one.scheduler.optimizer) for one in configs}
        self._firsts = {id(one): (firsts[one.scheduler.optimizer], one.scheduler.state_dict()) for one in configs}

    def prepare(self, optimizer: DiLoCoOptimizer) -> ShareLoader:
        """Takes the schedulers over, and returns the loader with which the learner is to recover."""
        trainer, (epochs, batches) = self._trainer, self._loaded_at
        self._optimizer, self._learner = optimizer, LearnerHandle(optimizer)
        self._learner.follow_run()
        for config in trainer.lr_scheduler_configs:
            self._take_over(config)
        trainer.fit_loop._data_fetcher.prefetch_batches = 0
        if epochs and batches:
            read = batches["current"]["processed"] / (self._epochs.length or math.inf)
            part = 1 if batches["is_last_batch"] else min(1, read)
            self._plan.resume(epochs["current"]["started"] - 1 + part, trainer.global_step)
        if self._own_step is not None:
            set_global_step(trainer, self._own_step)
        return self._plan.loader

    def _take_over(self, config: Any) -> None:
        scheduler, is_torchs = config.scheduler, isinstance(config.scheduler, LRScheduler)
        if follows_run(scheduler) or is_a(scheduler, "ReduceLROnPlateau"):
            return
        if config.interval == "epoch" and not is_torchs:
            return
        if not (is_torchs and self._trainer.lightning_module.automatic_optimization):
            raise _refusal("a scheduler that the module steps itself. Let Lightning step one of torch's")
        if id(config) in self._firsts:  # Otherwise it was made after the checkpoint was loaded.
            first, state = self._firsts[id(config)]
            scheduler.load_state_dict(state)
        else:
            first = FirstValues(scheduler.optimizer)
        self._schedules.append((config, Schedule(scheduler, first)))

    def begin(self, finish: Callable[[], None]) -> None:
        """Goes to the run's position, once the learner has recovered. It calls `finish` after the last step."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        self._finish, self._has_begun = finish, True
        self._plan.begin(self._learner)
        self._plan.set_apart()
        self._step.follow(lambda: self._plan.steps_done, lambda: trainer.global_step, partial(set_global_step, trainer))
        self._finale = TrainerFinale(self._plan, self._learner)
        self._has_missed_end = self._plan.is_done
        for stopper in trainer.early_stopping_callbacks:
            self._hook(stopper, "_run_early_stopping_check", partial(self._check_early_stop, stopper))
            if self._finale.state.is_extended:
                framework.renew_patience(stopper)
        if self._plan.budget:
            self._lift_limit(loop, "max_epochs")
            self._lift_limit(loop.epoch_loop, "max_steps")
            if trainer.progress_bar_callback:  # It would count the steps that are left until max_steps.
                self._pin(trainer.progress_bar_callback, "total_train_batches", trainer.num_training_batches)
        self._hook(loop.epoch_loop.val_loop, "run", self._validate)
        self._hook(loop, "on_advance_end", self._end_epoch)
        self._enter_epoch()

    def _lift_limit(self, loop: Any, name: str) -> None:
        """Takes a limit from a loop. The Trainer still shows it, since scripts compute their progress."""
        self._pin(self._trainer, name, limit := getattr(self._trainer, name))
        setattr(loop, name, -1)
        self._lifted.append((loop, name, limit))

    def _pin(self, owner: Any, name: str, value: Any) -> None:
        """Fixes the value of a read-only property for one object, until leave()."""
        usual = getattr(type(owner), name)
        pinned = property(lambda one: value if one is owner and not self._has_left else usual.__get__(one))
        replace(type(owner), name, pinned)

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self._own_step = checkpoint.get(_OWN_STEP)
        loop = checkpoint.get("loops", {}).get("fit_loop", {})
        self._loaded_at = loop.get("epoch_progress", {}), loop.get("epoch_loop.batch_progress", {})

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Gives the checkpoint the run's step and batch, from which the script can resume without diloco."""
        trainer = self._trainer
        if not self._has_begun or self._plan.budget:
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

    def on_train_batch_end(self) -> None:
        trainer = self._trainer
        if not trainer.fit_loop._should_accumulate():
            self._plan.after_step()
            self._follow()
        if isinstance(trainer.val_check_interval, float):  # a part of the run's epoch
            before, self._validations = self._validations, self._due_validations()
            trainer.val_check_batch = 1 if trainer.is_last_batch or self._validations > before else sys.maxsize

    def before_finish(self) -> None:
        trainer = self._trainer
        if not (self._learner.closed or trainer.received_sigterm) and (self._stops_early or self._plan.is_done):
            for name in {saver.monitor for saver in savers_of(trainer)} - self._validated:
                if name in trainer.callback_metrics:
                    self._optimizer.report(name, trainer.callback_metrics[name])
            self._finale.prepare(early=self._stops_early)

    def on_train_end(self) -> None:
        """Validates and saves the last weights if the run has ended while this learner was away."""
        trainer = self._trainer
        if self._has_missed_end and self._finale.state.metrics is None:
            set_global_step(trainer, max(trainer.global_step, self._plan.steps_per_learner))
            counters, ended = trainer.fit_loop.epoch_progress.current, self._plan.has_read_all
            counters.completed -= ended  # The last validation belongs to the last epoch.
            end_missed_epoch(trainer, self._learner)
            counters.completed += ended

    def conclude(self) -> None:
        """Stores the metrics with which fit() has ended. A repeat of a complete training gets those of that one."""
        if self._has_begun:
            metrics = self._trainer.callback_metrics
            metrics.update({name: torch.tensor(value) for name, value in (self._finale.state.metrics or {}).items()})
            self._finale.state.store({name: one.tolist() for name, one in metrics.items() if torch.is_tensor(one)})

    def borrow_metrics(self) -> None:
        """Gives a learner that has missed the end the training's metrics. Call it once the others have concluded."""
        if self._has_missed_end:
            for name, value in self._learner.ranks.of_leader(self._finale.state.metrics_of_others).items():
                for metrics in (self._trainer.callback_metrics, self._trainer.logged_metrics):
                    metrics.setdefault(name, torch.tensor(value))

    def leave(self) -> None:
        """Ends all of its hooks, so that the Trainer may fit again."""
        self._trainer.should_stop, self._has_left = self._stops_early, True
        for _, schedule in self._schedules:
            schedule.release()
        for loop, name, limit in self._lifted:
            if getattr(loop, name) == -1:  # Otherwise the script has set a new one.
                setattr(loop, name, limit)

    def _due_validations(self) -> int:
        """Returns how many validations the run has passed in this epoch, without the one at its end."""
        part, length = self._trainer.val_check_interval, self._epochs.length
        if not (isinstance(part, float) and part and length):
            return 0
        return min(int((self._plan.read / length - self._trainer.current_epoch) / part + 1e-9), int(1 / part) - 1)

    def _end_epoch(self, end: Callable[[], None]) -> None:
        end()
        if not self._learner.closed:
            self._enter_epoch()

    def _enter_epoch(self) -> None:
        counters = self._trainer.fit_loop.epoch_progress.current
        counters.ready = counters.started = counters.processed = counters.completed = self._epochs.number
        self._validations = self._due_validations()
        self._follow()

    def _follow(self) -> None:
        trainer, plan, length = self._trainer, self._plan, self._epochs.length
        epoch = plan.step * plan.accumulated // length if plan.budget and length else trainer.current_epoch
        for config, schedule in self._schedules:
            schedule.go_to((plan.step if config.interval == "step" else epoch) // config.frequency)
        if plan.is_done:
            trainer.should_stop, trainer.fit_loop.min_epochs, trainer.fit_loop.epoch_loop.min_steps = True, None, None
            self._finish()

    def _check_early_stop(self, stopper: Any, check: Callable[[Any], None], trainer: Any) -> None:
        """Lets the callback count its patience, and takes its decision back if another learner decides."""
        if self._finale.evaluations.is_too_early:
            return
        was_stopping, before, trainer.should_stop = trainer.should_stop, framework.verdict_of(stopper), False
        check(trainer)
        if trainer.should_stop and (was_stopping or self._finale.may_stop_early()):
            self._stops_early = True
        else:
            trainer.should_stop = was_stopping
            vars(stopper).update(before)

    def _validate(self, validate: Callable[[], Any]) -> Any:
        self._finale.evaluations.begin()
        results = validate()
        self._validated.update(*results)
        return results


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
    text = f"the run cannot divide among learners the training of a Lightning script with {what}"
    return ValueError(Advised(text, ", or give each learner a dataset of its own and pass share=False"))
