"""A script's own loop as a learner."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from diloco._base.around import around
from diloco._base.errors import coded
from diloco._base.rank_reports import Event, report
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import finish, prepare_end
from diloco._loop.handle import Copies, LearnerHandle
from diloco._loop.peers import is_next_in_line, leads_run, leads_site, mark_unfinished
from diloco._loop.plan import Plan, batches_of
from diloco._loop.schedule import FirstValues, LoopSchedule, schedulers_of
from diloco._loop.tokens import tokens_or_samples
from diloco._loop.toolkit import is_loss, local, reshard, tensors_of
from diloco.integrations._frameworks import accelerate as framework
from diloco.integrations._hugging_face.trainer import unwrap_in_place, wrap_in_place
from diloco.integrations._shared.averages import AVERAGES, Averages
from diloco.integrations._shared.evaluations import SyncMark
from diloco.integrations._unchanged.devices import ranks_of_learner
from diloco.integrations._unchanged.loop.catch_up import CatchUp
from diloco.integrations._unchanged.loop.counter import refuse_annealing_by_index, run_counter
from diloco.integrations._unchanged.loop.files import Files
from diloco.integrations._unchanged.loop.plateau import Plateau
from diloco.integrations._unchanged.loop.source import Extent, Statement, refusal, running_loops
from diloco.integrations._unchanged.loop.sums import EpochSums
from diloco.integrations._unchanged.loop.variables import Variables
from diloco.integrations._unchanged.script import UnchangedScript
from diloco.optimizer import DiLoCoOptimizer

_CUT_SHORT = (
    "the script has stopped early in an epoch that the run had finished before. All such epochs have the same weights, "
    "so its last files are not those of a whole run. Let it stop by a number that counts its bad epochs, and launch it "
    "again"
)
_SHORT_PLATEAU = "the script has stopped early after a plateau that was shorter than a sync"
_STOPPED_WITHIN_SYNC = (
    f"{_SHORT_PLATEAU}. A merge can raise the loss for so short a time, so the script alone may have trained for "
    "longer. Begin a new run with more patience, or with a shorter --setting sync_every=N. The same command accepts "
    "this stop"
)


class LoopDriver:
    """Gives each of the script's epochs this learner's part of the run's. Between them it has the global weights.

    After an epoch without a whole sync it keeps the learner's own, since the global ones would show a false plateau.
    An epoch of which the run has nothing left is idle. It has one batch, because scripts expect a loss, and no step.
    """

    def __init__(
        self, script: UnchangedScript, files: Files, accelerator: Any, plain: Any, loader: Any, loops: list[Statement]
    ) -> None:
        """Joins the run. `loader` is that of the first epoch, which accelerate has made of the `plain` one."""
        framework.check()
        extent = Extent(loops, accelerator.gradient_accumulation_steps)
        _refuse_unsupported(accelerator)
        self._script, self._files, self._accelerator, self._extent = script, files, accelerator, extent
        script.view = "" if leads_site() else str(script.folder / "files")
        self._epochs, self._between_epochs = extent.epochs, ExitStack()
        self._is_idle = self.is_in_epoch = self._has_cut_epoch = self._skips_rest = self._shows_local = False
        self._own = self._updates = 0  # batches, and the calls of backward() and step() since an epoch began or ended
        batches = batches_of(plain, (accelerator.process_index, accelerator.num_processes))
        accumulated, (prepared,) = accelerator.gradient_accumulation_steps, accelerator._optimizers
        steps = extent.batches / accumulated
        self._plan = Plan(batches, steps, extent.epochs.stop, accumulated)
        self._tokens_of = tokens_or_samples(plain.batch_size)
        per_epoch, ranks = self._plan.per_epoch, accelerator.num_processes
        samples = len(plain.dataset) if per_epoch else 0
        self._sums = EpochSums(loops, [per_epoch, per_epoch * ranks, per_epoch / accumulated, samples, samples / ranks])
        is_size = partial(self._sums.is_size, loops[0])
        refuse_annealing_by_index(loops[0], lambda one: is_size([one]), has_epochs=len(extent.epochs) > 1)
        self._variables, self._may_swallow_errors = Variables(loops, extent), loops[-1].may_swallow_errors()
        schedulers = schedulers_of(prepared, [one.scheduler for one in accelerator._schedulers])
        first = FirstValues(prepared)
        self._schedules = [LoopSchedule(one, first, extent.epochs.start, self._batches) for one in schedulers]
        self._engine = (
            accelerator.deepspeed_engine_wrapped.engine if accelerator.distributed_type == "DEEPSPEED" else None
        )
        self._model = self._engine or _model_of(accelerator, prepared)
        self._optimizer = self._join(prepared)
        self._variables.trained = set(self._model.parameters())
        self._learner = LearnerHandle(self._optimizer)
        self._learner.follow_run()
        self._learner.warn_only_while("weights-loaded-late", loops[-1].is_running)  # No step follows the loop.
        self._resume(framework.skipped_batches(loader))
        kept: list[Any] = [*self._schedules, *(one for one in schedulers if isinstance(one, ReduceLROnPlateau))]
        shared = {f"schedule {at}": one for at, one in enumerate(kept)}
        averages = Averages(self._variables.objects, self._model, self._optimizer)
        own = {AVERAGES: averages} if any(self._learner.ranks.gather(averages.exist())) else {}
        self._optimizer.recover(data=batches.loader, shared=shared, own=own)
        self._plan.begin(self._learner)
        self._plan.set_apart()
        self._follow()
        self._plateau = Plateau(self._variables.history)
        self._catch_up = CatchUp(
            script, files, self._learner, self._plan, self._variables, averages, accelerator.device
        )
        self._counter = run_counter(loops, self._variables.counters, can_move=not self._plan.budget)
        self._has_moved_counter = False
        self._inherited = 0  # the batches that the script's counters include, and this process has not made
        self._finish_if_done()

    def _join(self, prepared: Any) -> DiLoCoOptimizer:
        if self._engine:
            from diloco.integrations import deepspeed

            return deepspeed.join(self._engine)
        optimizer = wrap_in_place(prepared, self._model, partial(DiLoCoOptimizer, split_replicas=None))
        LearnerHandle(optimizer).save_with(Copies.NONE)  # load_state() comes before the learner, and needs none.
        around(prepared, "step", self._step)
        self._script.until_next_training.callback(unwrap_in_place, prepared)
        return optimizer

    def _resume(self, skipped: int) -> None:
        """Tells the plan where the script's checkpoint stands. One that has only a limit may know just its steps."""
        plan, extent = self._plan, self._extent
        batches = extent.epochs.start * math.ceil(plan.per_epoch / plan.accumulated) * plan.accumulated + skipped
        epochs = extent.epochs.start + skipped / (plan.per_epoch or math.inf)
        if not (batches and plan.per_epoch) and extent.counted:
            batches = extent.counted
            epochs = batches / (plan.per_epoch or math.inf)
        plan.resume(epochs, batches / plan.accumulated)

    @property
    def has_epochs_left(self) -> bool:
        return bool(self._epochs)

    @property
    def is_open(self) -> bool:
        return not self._learner.closed

    def is_running(self) -> bool:
        """Returns whether the caller is within the loop."""
        return self._variables.loops[-1] in running_loops()

    def epoch(self, loader: Any, loops: list[Statement]) -> Iterator[Any]:
        """Yields the batches of the script's next epoch, in place of accelerate's `loader`."""
        from accelerate.utils import send_to_device

        self._between_epochs.close()
        number, self._epochs, plan = self._epochs[0], self._epochs[1:], self._plan
        until = number + 1 if self._epochs else math.inf  # A budget may outlast the script's epochs.
        self._is_idle = self._learner.closed or plan.whole_epochs >= until
        is_finished = self._is_idle and self.has_epochs_left and (self.is_open or not self._own)
        self._catch_up.begin_epoch(loops, number, is_finished=is_finished, is_last=not self.has_epochs_left)
        self._plateau.after_evaluation()
        self._inherited = max(0, self._catch_up.counted - self._own)
        for schedule in self._schedules:
            schedule.is_idle = self._is_idle
        device = getattr(loader, "device", self._accelerator.device)
        self.is_in_epoch, self._has_cut_epoch, self._updates = True, False, 0
        mark = None if self._is_idle else SyncMark(self._learner)
        count = 0  # of this epoch's batches
        restore_buffers = self._learner.keep_final_buffers()
        loader.begin()
        loader.remainder = -1  # No batch is padded, so gather_for_metrics() has nothing to drop.
        for batch in [plan.any_batch()] if self._is_idle else plan.endless():
            count += 1
            loader.end_of_dataloader = is_last = self._is_idle or plan.has_read_all or plan.whole_epochs >= until
            if not self._is_idle:
                self._own += 1
                self._optimizer.add_tokens(self._tokens_of(batch))
            try:
                yield batch if device is None else send_to_device(batch, device, non_blocking=loader._non_blocking)
            except GeneratorExit:  # The script has left its loop.
                self.is_in_epoch, self._has_cut_epoch = False, True
                self._sums.scale(loops[0], count)
                if self._extent.may_stop_in_epoch:  # It may now load its best weights.
                    self._leave_weights_to_script(shows_local=True)
                raise
            finally:
                restore_buffers()
            if self._is_idle:
                self._model.zero_grad()
            elif is_last and self._accelerator.sync_gradients:  # A short step counts as a whole one.
                self._own += -self._own % plan.accumulated
            self._follow()
            self._catch_up.after_batch()
            self._move_counter()
            if self._extent.may_stop_in_epoch:
                self._plateau.after_batch()
            if is_last and until == math.inf and not self._is_idle:  # Lost work may prolong the last epoch.
                is_last = not plan.await_work()
            if is_last or self._learner.closed:
                break
        loader.end()
        self._sums.scale(loops[0], count)
        if not (self._updates or self._is_idle):
            raise _refusal("an epoch without accelerator.backward(). Evaluate these data inside torch.no_grad()")
        self.is_in_epoch, self._updates = False, 0
        self._finish_if_done()
        if self._skips_rest:
            raise SystemExit  # The rest of the script would only make files that do not count.
        self._before_evaluation()
        self._leave_weights_to_script(shows_local=bool(mark and self.is_open and not mark.is_passed()))

    def _leave_weights_to_script(self, *, shows_local: bool) -> None:
        self._shows_local = shows_local
        self._learner.show_local_weights(shows_local)
        self._between_epochs.enter_context(on_global_weights(self._optimizer, self._model))

    def backward(self, backward: Callable[[], None], loss: Any) -> None:
        """Makes the backward pass, in which DeepSpeed also steps."""
        self._count_update(may_follow_epoch=False)
        if not (self._is_idle and self._engine):
            backward()
        if not (self._is_idle or self._learner.closed) and is_loss(loss):
            self._optimizer.report_loss(loss.detach())
        if self._engine and not self._is_idle:
            self._after_step()

    def close(self, error: BaseException | None = None) -> None:
        """Ends the training when the script has ended, perhaps by an `error` after it has left its loop early.

        Raises SystemExit if the script's results must not count as those of a whole run.
        """
        if error is not None and not self._has_stopped_before(error):
            return
        is_short = False
        if self.is_open:
            self._plateau.after_evaluation()
            is_short = self._plateau.is_within_sync
        if error is None:
            self._end_with_script(is_short=is_short)
        else:
            self._keep_stop_for_repeat(is_short=is_short)

    def make_way(self) -> None:
        """Ends the training before a later one. The model keeps the weights that the script has left in it."""
        reshard(self._model)
        tensors = [local(one.detach()) for one in (*self._model.parameters(), *self._model.buffers()) if self.is_open]
        kept = [one.to("cpu", copy=True) for one in tensors]
        if self.is_running():  # The script has entered the loop again, so its variables are the next training's.
            self._catch_up.forgo_variables()
        self.close()
        self._files.switch(None)
        for tensor, values in zip(tensors, kept, strict=True):
            tensor.copy_(values)
        if not self._script.is_over:
            self._script.end_training(self._learner.ranks)

    def _has_stopped_before(self, error: BaseException) -> bool:
        may_have_stopped = self.is_open and self._extent.early_exits and not (self.is_in_epoch or self._is_idle)
        return bool(may_have_stopped) and not (self._may_swallow_errors or self._variables.loops[-1].has_raised(error))

    def _keep_stop_for_repeat(self, *, is_short: bool) -> None:
        """Records an early stop without waiting for the other ranks, which may be anywhere after a failure.

        A repeat trains on if the script has left within an epoch, as it may for a NaN. So does an island that has
        evaluated its own weights, because it cannot deliver them now.
        """
        report(Event.LEFT)
        if is_short:
            self._learner.warn("stopped-within-sync", _STOPPED_WITHIN_SYNC)
        ranks = self._learner.ranks
        trains_on = self._has_cut_epoch or (ranks.island and self._shows_local)
        if leads_site() and ranks.rank == 0 and not trains_on:
            self._catch_up.record_stop()
            self._plan.early_stop.announce()
        else:
            self._catch_up.close(has_trained=True)
        if not ranks.island:
            finish(self._optimizer, self._model, None)

    def _end_with_script(self, *, is_short: bool) -> None:
        self._between_epochs.close()
        is_cut_short = not self._skips_rest and self._catch_up.is_misled()
        if not self._skips_rest:
            self._catch_up.close(has_trained=self._own > 0)
        is_premature = self.is_open and self._plan.early_stop.is_ours_to_decide() and is_short
        if is_short and not is_premature:
            self._learner.warn("stopped-within-sync", f"the run goes on without this learner: {_SHORT_PLATEAU}")
        if self.is_open:
            prepare_end(self._plan, self._learner, early=not is_cut_short, waits=False)
            finish(self._optimizer, self._model, None)
        if is_cut_short and leads_site():
            raise SystemExit(f"--trainer cannot go on: {_CUT_SHORT}")
        if is_cut_short:
            self._learner.warn("state-not-restored", f"the run goes on without this learner: {_CUT_SHORT}")
        elif is_premature:
            raise SystemExit(coded("stopped-within-sync", _STOPPED_WITHIN_SYNC))

    def _step(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        self._count_update(may_follow_epoch=True)  # on the rest of its gradients
        if not self._is_idle:
            self._between_epochs.close()
            step(*arguments, **options)
            self._after_step()
        elif scaler := self._accelerator.scaler:  # It forgets that it has unscaled the gradients.
            scaler.update(scaler.get_scale())

    def _count_update(self, *, may_follow_epoch: bool) -> None:
        self._updates += 1
        if not self.is_in_epoch and self._updates > may_follow_epoch:
            raise refusal("cannot join a second training loop or loader before the first has ended")

    def _after_step(self) -> None:
        if self._accelerator.sync_gradients:
            self._plan.after_step()
            if self._extent.may_stop_in_epoch:
                self._before_evaluation()
            self._finish_if_done()

    def _before_evaluation(self) -> None:
        if self._own:  # A plateau from before a restart has an unknown length.
            self._plateau.before_evaluation(SyncMark(self._learner))

    def _batches(self) -> tuple[int, float] | None:
        return (self._own, self._plan.step * self._plan.accumulated) if self.is_in_epoch else None

    def _follow(self) -> None:
        for schedule in self._schedules:
            schedule.follow(self._own, self._plan.step * self._plan.accumulated)

    def _move_counter(self) -> None:
        """Brings the counter of the checkpoints up to the run's steps. Only the run's end may take it to its limit."""
        if self._counter is None or self._is_idle:
            return
        count, period = self._variables.get(self._counter.name), self._variables.counters[self._counter.name]
        moved = self._counter.before_step(count, self._plan.steps_of(period))
        self._has_moved_counter |= moved > count
        if self._has_moved_counter:
            self._variables.set(self._counter.name, int(min(moved, self._extent.batches / period - 2)))

    def _stands_in(self) -> bool:
        """Returns whether this learner's files may be the only complete ones, and says so."""
        if is_away := is_next_in_line(self._learner):
            mark_unfinished()  # The first may never have started.
            self._learner.warn(
                "files-not-kept",
                "training ends while the site's first learner is down. Unless that one returns, the script's last "
                f"files are only below {self._script.view}",
            )
        return is_away

    def _finish_if_done(self) -> None:
        counted = self._extent.counted + self._inherited + self._own
        is_at_limit = bool(self._plan.budget) and counted >= self._extent.batches  # It will leave.
        if self.is_open and (self._plan.is_done or is_at_limit):
            prepare_end(self._plan, self._learner, early=not self._plan.is_done, waits=leads_run())
            self._skips_rest = not (leads_site() or self._learner.ranks.of_leader(self._stands_in))
            finish(self._optimizer, self._model, None)
            self._is_idle = True
            self._script.end_training(self._learner.ranks)


def _model_of(accelerator: Any, optimizer: Any) -> nn.Module:
    """Returns the prepared model that the optimizer trains, or a list of them."""
    trained = set(tensors_of(optimizer))
    models = [one for one in accelerator._models if not trained.isdisjoint(one.parameters())]
    if not models:
        raise ValueError("--trainer expected the script to give its model to accelerate's prepare(), and it has not")
    return models[0] if len(models) == 1 else nn.ModuleList(models)


def _refuse_unsupported(accelerator: Any) -> None:
    count = len(accelerator._optimizers)
    if accelerator.num_processes != ranks_of_learner():
        what = "ranks that each train alone. Without GPUs, set ACCELERATE_USE_CPU=true"
    elif count != 1:
        what = f"{count} prepared optimizers. Give all parameters to one, and that to prepare()"
    elif accelerator.split_batches and accelerator.num_processes > 1:
        what = "split_batches. Give the batch size of one device"
    elif accelerator.distributed_type == "FSDP" and not accelerator.is_fsdp2:
        what = "FSDP1. Use FSDP2 or DDP"
    elif any(framework.parallel_size(accelerator, kind) > 1 for kind in ("tp", "cp", "sp")):
        what = "tensor, context or sequence parallelism. Use FSDP2, ZeRO or DDP"
    else:
        return
    raise _refusal(what)


def _refusal(what: str) -> ValueError:
    return ValueError(f"--trainer cannot join a script with {what}")
