"""The Trainer of Lightning as a learner.

learner = diloco.integrations.lightning.DiLoCoCallback(syncer="127.0.0.1:29400", learner_id="a")
trainer = Trainer(callbacks=[learner])
trainer.fit(module, data)
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from diloco._base.around import around
from diloco._base.config import launched
from diloco._base.errors import Advised
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import checked_limit, finish
from diloco._loop.handle import Copies, LearnerHandle
from diloco._loop.share import Share, checked
from diloco._loop.tokens import count_tokens as count_tokens
from diloco._loop.toolkit import is_loss, reshard
from diloco.data import ShareLoader, expect_read_ahead
from diloco.integrations._frameworks import lightning as framework
from diloco.integrations._frameworks.library import missing
from diloco.integrations._lightning.plan import FitPlan
from diloco.integrations._lightning.state import CallbackStates
from diloco.integrations._lightning.trainer import data_ranks, is_a, set_global_step
from diloco.integrations._shared.averages import AVERAGES, Averages, by_class
from diloco.integrations._shared.output import claim_folder
from diloco.integrations._shared.outside import with_outside_parameters
from diloco.integrations._shared.recover import first_step, note_option
from diloco.metrics import flatten
from diloco.optimizer import DiLoCoOptimizer

try:
    from lightning.pytorch import Callback, LightningModule, Trainer
    from lightning.pytorch.utilities.exceptions import SIGTERMException
    from lightning.pytorch.utilities.types import LRSchedulerConfig
except ModuleNotFoundError as error:
    raise missing("lightning", error) from None

_AFTER_SIGTERM_S = 2.0  # for the last merge, when the signal came during the last step
_OUTER_STATE = "diloco_outer_state"  # in a checkpoint of ModelParallelStrategy: the state, or its key among the shards


class DiLoCoCallback(Callback):
    """Makes a Lightning Trainer a learner, without changes to the module.

    The Trainer's steps and epochs are then the work of all learners together. They divide its dataset, and its
    schedulers follow the run. Validations and checkpoints use the global weights, and every logger gets diloco's
    metrics each `log_every_n_steps` steps.

    When `fit()` returns, this learner's updates are merged and the module has the global weights. After an exception or
    SIGTERM the learner leaves without waiting for a merge. FSDPStrategy and DeepSpeedStrategy raise ValueError.

    Args:
        syncer: The syncer's address, as for `Learner`.
        tokens: A function that returns the number of tokens in a batch. The default is `count_tokens`, or else the
            batch's size.
        share: By default the samples are leased from the run. `(index, count)` takes a fixed share instead. False
            states that each learner has data of its own, as a ShareLoader does. The steps, epochs and schedulers are
            then this learner's alone.
        schedule: A function that creates a per-step scheduler from the wrapper, such as `diloco.ProgressLR`.
        finish_s: How long the end of training waits for the last merge. The default is 600 s.
        recover: Whether a learner that joins a run under way copies the optimizer state, the schedulers and
            `global_step` from a donor. Set it on all learners. The default is True under `diloco launch`.
        patience_s: How long `recover` waits for the syncer or a silent donor.
        **options: The keyword arguments of `Learner`. Give none if `configure_optimizers()` itself returns a
            `DiLoCoOptimizer`.
    """

    def __init__(
        self,
        syncer: str | None = None,
        *,
        tokens: Callable[[Any], int] | None = None,
        share: Share = None,
        schedule: Callable[[DiLoCoOptimizer], LRScheduler] | None = None,
        finish_s: float | None = None,
        recover: bool | None = None,
        patience_s: float | None = None,
        **options: Any,
    ) -> None:
        self._options = options if syncer is None else {"syncer": syncer, **options}
        self._tokens, self._recover, self._patience_s = tokens, recover, patience_s
        self._share, self._schedule, self._finish_s = checked(share), schedule, checked_limit(finish_s)
        self._optimizer: DiLoCoOptimizer | None = None
        self._plan: FitPlan | None = None  # unless the script has divided its data itself
        self._hooked: Trainer | None = None
        self._logged = 0
        self._averages: Averages | None = None  # until they have begun
        self._loaded: dict[str, Any] = {}  # what a checkpoint has for a wrapper that is made after it was loaded
        self._has_position = self._recovers = False

    @property
    def optimizer(self) -> DiLoCoOptimizer:
        """The `DiLoCoOptimizer`, which exists from the start of `fit()` on."""
        if self._optimizer is None:
            raise RuntimeError("the Trainer has no DiLoCoOptimizer yet; expected a call of fit() before")
        return self._optimizer

    # ---- before the first step ----

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if stage != "fit":
            return
        framework.check(trainer)
        _refuse_unsupported(trainer.strategy)
        self._loaded, self._has_position = {}, False
        self._unnamed_savers = [one for one in trainer.checkpoint_callbacks if not getattr(one, "dirpath", None)]
        self._leave()
        self._plan = (
            None
            if self._share is False
            else FitPlan(trainer, self._share, self._tokens, partial(self._waiting, trainer))
        )

    def _leave(self) -> None:
        """Gives the Trainer its own limits and loader back, for another fit()."""
        if self._plan:
            self._plan.leave()

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.strategy.restore_checkpoint_after_setup:
            self._join(trainer, pl_module)
        if self._plan:
            self._plan.note_schedulers()

    def _join(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if len(trainer.optimizers) != 1:
            raise ValueError(
                Advised(
                    f"expected one optimizer from configure_optimizers(), got {len(trainer.optimizers)}; give all "
                    "parameters to one, as parameter groups",
                    ", or return a DiLoCoOptimizer over a list of them",
                )
            )
        made = trainer.optimizers[0]
        # A module that has made the learner itself may also have recovered it.
        by_default = launched() and not isinstance(made, DiLoCoOptimizer)
        self._recovers = by_default if self._recover is None else self._recover
        if isinstance(made, DiLoCoOptimizer):
            self._optimizer = made
            if self._options:
                raise ValueError(
                    "configure_optimizers() returned a DiLoCoOptimizer and DiLoCoCallback was given "
                    f"{', '.join(sorted(self._options))}; expected the options in one of the two places"
                )
            if trainer.strategy.restore_checkpoint_after_setup and trainer.ckpt_path:
                raise ValueError(
                    f"{type(trainer.strategy).__name__} loads the checkpoint after configure_optimizers(), so its "
                    "weights would count as this learner's work; expected a plain optimizer from there. Give the "
                    "options to DiLoCoCallback instead"
                )
        else:
            reshard(pl_module)
            self._optimizer = DiLoCoOptimizer(made, with_outside_parameters(pl_module, made), **self._options)
            trainer.optimizers = [self._optimizer]
        LearnerHandle(self._optimizer).save_with(Copies.ON_THE_HOST)
        if self._schedule is not None:
            if trainer.lr_scheduler_configs:
                raise ValueError(
                    "configure_optimizers() returned a scheduler and DiLoCoCallback was given schedule=; expected the "
                    "schedule in one of the two places"
                )
            trainer.lr_scheduler_configs.append(LRSchedulerConfig(self._schedule(self._optimizer), interval="step"))

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.strategy.restore_checkpoint_after_setup:
            self._join(trainer, pl_module)
            self._load_late(trainer)
        if self._plan and not self._plan.has_data:
            self._leave()
            self._plan = None
        loaders = [self._plan.prepare(self.optimizer)] if self._plan else self._shares(trainer)
        # The position is the run's, a checkpoint's or the user's.
        placed = bool(self._plan) or self._has_position or any(loader.moved for loader in loaders)
        _take_back_read_ahead(trainer, loaders)
        note_option(self.optimizer, self._recover)
        if self._recovers:
            self._take_donors_step(trainer, loaders)
        self._continue_shares(trainer, loaders, placed=placed)
        savers: list[Any] = [one for one in trainer.checkpoint_callbacks if getattr(one, "dirpath", None)]
        for saver in savers:
            argument = None if saver in self._unnamed_savers else "ModelCheckpoint's dirpath"
            saver.dirpath = claim_folder(LearnerHandle(self.optimizer), saver.dirpath, argument)
        if trainer is not self._hooked:  # The hooks stay for its next fit().
            self._hooked = trainer
            around(trainer.fit_loop.epoch_loop.val_loop, "run", partial(self._validate, trainer))
            around(trainer, "save_checkpoint", partial(self._save, trainer))
        if self._plan:
            self._plan.begin(partial(self._finish, trainer, pl_module))

    def _take_donors_step(self, trainer: Trainer, data: list[ShareLoader]) -> None:
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        module, resumed_at = trainer.lightning_module, trainer.global_step
        self._averages = Averages(lambda: by_class([module, *trainer.callbacks]), module, self.optimizer)
        own = {"trainer callbacks": CallbackStates(trainer), AVERAGES: self._averages}
        set_global_step(trainer, first_step(self.optimizer, schedulers, data, own, resumed_at, self._patience_s))

    def _shares(self, trainer: Trainer) -> list[ShareLoader]:
        loaders = trainer.fit_loop._combined_loader.flattened
        shared = [loader for loader in loaders if isinstance(loader, ShareLoader)]
        for loader in shared:
            if loader.ranks != data_ranks(trainer):
                raise ValueError(
                    f"the ShareLoader has ranks={loader.ranks}; expected {data_ranks(trainer)}, this rank among the "
                    "data-parallel ones. Pass that, or use a plain DataLoader"
                )
        return shared

    def _continue_shares(self, trainer: Trainer, loaders: list[ShareLoader], *, placed: bool) -> None:
        for loader in loaders:
            if placed or len(trainer.fit_loop._combined_loader.flattened) > 1:
                loader.attach(self.optimizer)
            else:
                loader.resume(self.optimizer, self._tokens_of)
        if loaders:
            iter(trainer.fit_loop._data_fetcher)  # Lightning has begun to read at the former position

    # ---- checkpoints ----

    def _save(self, trainer: Trainer, save: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        """Saves the global weights, and stores which checkpoint is the best before Lightning deletes the former."""
        with on_global_weights(self.optimizer, trainer.lightning_module):
            save(*arguments, **options)
        LearnerHandle(self.optimizer).save_framework_states()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self._plan:
            self._plan.on_save_checkpoint(checkpoint)
        _take_back_prefetched(trainer, checkpoint)
        if not is_a(trainer.strategy, "ModelParallelStrategy") or self._optimizer is None:
            return
        if "optimizer_states" not in checkpoint:
            return
        # This strategy keeps only torch's own entries of the optimizer's state_dict.
        if trainer.strategy._save_distributed_checkpoint:
            checkpoint[_OUTER_STATE] = f"optimizer_{len(checkpoint['optimizer_states'])}"
            checkpoint["optimizer_states"].append(self._optimizer.outer_state().state_dict())
        else:
            checkpoint[_OUTER_STATE] = self._optimizer.outer_state(full=True).state_dict()

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if trainer.strategy.restore_checkpoint_after_setup:
            self._loaded = {key: checkpoint.get(key) for key in (_OUTER_STATE, "lr_schedulers")}
        self._has_position = bool(_loader_states(checkpoint))
        if self._plan:
            self._plan.on_load_checkpoint(checkpoint)

    def _load_late(self, trainer: Trainer) -> None:
        if self._schedule is not None and (schedulers := self._loaded.pop("lr_schedulers", None)):
            scheduler = trainer.lr_scheduler_configs[0].scheduler
            scheduler.load_state_dict(schedulers[0])
            for group, rate in zip(self.optimizer.param_groups, scheduler.get_last_lr(), strict=True):
                group["lr"] = rate  # making the scheduler has replaced the learning rate that was loaded
        saved = self._loaded.pop(_OUTER_STATE, None)
        if isinstance(saved, str):
            from torch.distributed.checkpoint.state_dict_loader import load

            load({saved: self.optimizer.outer_state()}, checkpoint_id=trainer.ckpt_path)
        elif saved is not None:
            self.optimizer.outer_state().load_state_dict(saved)

    # ---- training ----

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        self._begin_averages()
        ranks_per_batch = trainer.world_size // data_ranks(trainer)[1]  # tensor-parallel ranks are neighbours
        self.optimizer.add_tokens(self._tokens_of(batch) if trainer.global_rank % ranks_per_batch == 0 else 0)

    def _tokens_of(self, batch: Any) -> int:
        return self._plan.tokens_of(batch) if self._plan else (self._tokens or count_tokens)(batch)

    def _validate(self, trainer: Trainer, validate: Callable[[], Any]) -> Any:
        with on_global_weights(self.optimizer, trainer.lightning_module):
            results = validate()
        for metrics in results:
            for name, value in metrics.items():
                self.optimizer.report(name, float(value))
        return results

    def _begin_averages(self) -> None:
        if self._averages:
            self._averages.begin()
        self._averages = None

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if self._plan:
            self._plan.on_train_batch_end()
        if isinstance(outputs, Mapping) and is_loss(loss := outputs.get("loss")):
            # Lightning has divided it by the number of accumulated batches.
            self.optimizer.report_loss(loss * trainer.accumulate_grad_batches)
        if spent := self.optimizer.finished:
            trainer.should_stop = True
            trainer.fit_loop.min_epochs = trainer.fit_loop.epoch_loop.min_steps = None  # or Lightning would go on
        last_batch = trainer.is_last_batch and trainer.current_epoch + 1 == trainer.fit_loop.max_epochs
        if spent or last_batch or 0 <= trainer.fit_loop.max_steps <= trainer.global_step:
            # Now, so that the last validation and checkpoint have the global weights.
            self._finish(trainer, pl_module)
        step, every = trainer.global_step, getattr(trainer, "log_every_n_steps", 0)
        if not every or step == self._logged or step % every:
            return
        self._logged = step
        for each in trainer.loggers:
            each.log_metrics(flatten(self.optimizer.stats()), step=step)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._begin_averages()  # No step may have been left.
        self._finish(trainer, pl_module)
        if self._plan:
            self._plan.on_train_end()

    def _finish(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self._plan:
            self._plan.before_finish()
        with self._waiting(trainer) as within_s:
            finish(self.optimizer, pl_module, within_s, is_interrupted=trainer.received_sigterm)

    @contextmanager
    def _waiting(self, trainer: Trainer) -> Iterator[float | None]:
        """Encloses a wait for the last merge, and gives its time limit."""
        with _ended_by_sigterm():
            yield _AFTER_SIGTERM_S if trainer.received_sigterm else self._finish_s

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Closes the learner, because a fit() that has no step left to make does not call on_train_end()."""
        if self._plan:
            self._plan.conclude()
        if self._optimizer is not None:
            self._optimizer.close()

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        if self._optimizer is not None:
            self._optimizer.close()


@contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    """Lets SIGTERM interrupt the block.

    Lightning's own handler only sets a flag for its next batch, which would not end a long wait.
    """
    former = signal.getsignal(signal.SIGTERM)
    if not callable(former) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def end(number: int, frame: FrameType | None) -> None:
        former(number, frame)
        raise SIGTERMException

    signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, former)


def _refuse_unsupported(strategy: Any) -> None:
    if is_a(strategy, "DeepSpeedStrategy"):
        what = "DeepSpeedStrategy, whose engine steps its own flat copies of the parameters"
    elif is_a(strategy, "FSDPStrategy"):
        what = "FSDPStrategy, which is FSDP1 and flattens the parameters"
    else:
        return
    raise ValueError(
        f"a Trainer cannot be a learner with {what}. Use ModelParallelStrategy with fully_shard() (FSDP2), or DDP"
    )


def _loader_states(checkpoint: dict[str, Any]) -> list[dict[str, Any]]:
    return checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict", {}).get("combined_loader", [])  # type: ignore[no-any-return]


def _take_back_read_ahead(trainer: Trainer, loaders: list[ShareLoader]) -> None:
    for loader in loaders if getattr(trainer.fit_loop._data_fetcher, "batches", None) else ():
        loader.load_state_dict(loader.state_before_last_batch())
        expect_read_ahead(loader)


def _take_back_prefetched(trainer: Trainer, checkpoint: dict[str, Any]) -> None:
    """Moves the checkpoint's data positions back by the prefetched batch.

    Lightning reads one batch ahead from loaders without a length. A resumed run must still train on that batch.
    """
    states = _loader_states(checkpoint)
    if not states or not getattr(trainer.fit_loop._data_fetcher, "batches", None):
        return
    stateful = [loader for loader in trainer.fit_loop._combined_loader.flattened if hasattr(loader, "state_dict")]
    for state, loader in zip(states, stateful, strict=True):
        if isinstance(loader, ShareLoader):
            state.update(loader.state_before_last_batch())
