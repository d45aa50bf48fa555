"""A script's loop as one learner's part of a run."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from torch import nn

from diloco._base.config import launched
from diloco._base.errors import refused
from diloco._base.rank_reports import Event, report
from diloco._loop.alone import LACKS_START, Loop
from diloco._loop.averages import MovingAverages
from diloco._loop.batches import Batches, step_numbers
from diloco._loop.decrees import Decrees
from diloco._loop.divided import Divided
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import await_earlier_work, finish, prepare_end
from diloco._loop.handle import LearnerHandle, Wrapper
from diloco._loop.kept import Kept, holders_of, objects_in
from diloco._loop.leaving import before_next_line, has_left_by_break
from diloco._loop.numbers import Numbers
from diloco._loop.peers import leads_run, leads_site, mark_unfinished
from diloco._loop.plan import Plan
from diloco._loop.schedule import (
    FirstValues,
    LoopSchedule,
    follows_metric,
    follows_run,
    options_of,
    schedulers_of,
    set_options,
)
from diloco._loop.seeds import seeds_of_process
from diloco._loop.taken_over import taken_over
from diloco._loop.tokens import tokens_or_samples
from diloco._loop.wrapped import Wrapped

_T = TypeVar("_T")


class LoopInRun(Loop):
    """Makes the iterations whose numbers the run leases to this learner.

    The last step waits until all others are merged, and goes to the owner of a site. Any other owner gets an idle
    iteration with that number and the final weights. Only owners pause, and go on after the loop.
    """

    def __init__(
        self, optimizer: Wrapper, model: nn.Module, keep: Kept, options: Mapping[str, Any], others: Iterable[object]
    ) -> None:
        """Joins the run. `options` are for the ShareLoader, and the generators among the `others` get new seeds."""
        super().__init__()
        self._optimizer, self._model, self._keep, self._others = optimizer, model, holders_of(keep), others
        self._learner, self._options = LearnerHandle(optimizer), dict(options)
        if self._learner.steps:
            raise _refusal("no step() before the loop. To warm kernels up, step optimizer.inner")
        self._ranks = self._options.pop("ranks", (self._learner.ranks.rank, self._learner.ranks.size))
        self._averages = MovingAverages(objects_in(keep), model, self._counts_of_averages)
        self._tokens = self._missed_epochs = 0
        self._stored_per_step = 1
        self._is_in_iteration = self._is_pausing = self._owes_save = self._has_ended = False
        self._shared_decree = 0, ""
        self._present: list[dict[str, Any]] = []  # the learning rates, during an iteration that comes late
        self._restore_buffers: Callable[[], None] = lambda: None  # Only an idle iteration has something to undo.
        self._calls: dict[LoopSchedule, int] = {}  # of each, until the last step
        self._unstepped: set[LoopSchedule] = set()  # These have missed one of the optimizer's steps.

    def steps(self, count: int, start: int) -> Generator[int]:
        self._begin(step_numbers(), count, start)
        tokens, self.counts_steps = int(self._learner.ranks.rank == 0), True
        yield from self._until_end(self.position for _ in self._iterations(lambda _: tokens))

    def batches(self, loader: Any, count: int, start: int) -> Generator[tuple[int, Any]]:
        batches, samples_of = Divided(loader, self._options), _samples_of(loader)
        self.divided.insert(0, batches)
        self._begin(step_numbers(), count, start)

        def numbered() -> Iterator[tuple[int, Any]]:
            for _ in self._iterations(lambda _: 0):
                self._tokens += samples_of(batch := next(batches))
                yield self.position, batch

        yield from self._until_end(numbered())

    def batches_of_epochs(self, loader: Any, count: int, start: int) -> Generator[tuple[int, Any]]:
        self._begin(self._batches_of(loader), count * len(loader), start, length=len(loader))
        batches = self._passed_through(Wrapped(loader), len(loader), self._iterations(_samples_of(loader)))
        yield from self._until_end((self.position, batch) for batch in batches)

    def epochs(self, count: int, loader: Any, start: int) -> Generator[int]:
        self._length = length = len(loader)
        wrapped = Wrapped(loader)
        self._begin(self._batches_of(loader), count * length, start * length, length=length, has_epochs=True)
        numbers, stop, samples_of, epoch = self._numbers, self._plan.early_stop, _samples_of(loader), -1

        def of_epoch(plain: Iterator[Any]) -> Iterator[Any]:
            yield from self._passed_through(wrapped, length, self._real_iterations(samples_of, (epoch + 1) * length))
            if numbers.next is None and (epoch == count - 1 or stop.is_due):
                yield from self._idle_iteration(lambda: next(plain))
            for schedule in self._schedules if not stop.is_due else ():  # A checkpoint then has it as alone.
                schedule.go_by_batches(self.iterations, max(self._highest + 1, (epoch + 1) * length))

        def epochs() -> Iterator[int]:
            nonlocal epoch
            # An idle iteration has the loader's first batch, whatever its number.
            with taken_over(loader, of_epoch, lambda: 0 if self.is_idle else self.position) as self._taken:
                while epoch < count - 1 and not (stop.is_due and epoch >= 0):
                    if numbers.next is None:
                        self._end()
                    before, epoch = epoch, (self._final() if numbers.next is None else self._front()) // length
                    self._missed_epochs, numbers.epoch = max(0, epoch - numbers.epoch), epoch
                    self._share_decisions()
                    for schedule in self._schedules:
                        schedule.enter_epoch(epoch, after_another=before >= 0)
                    self._taken.begin_epoch()
                    yield epoch
                    self._leave_if_drained()
                    numbers.epoch = epoch + 1
                    self._look_for_stop()
                    if not (self._taken.is_read or stop.is_due):
                        raise _refusal(
                            "every epoch to loop over the loader of epochs() to its end, with gradients enabled. For "
                            "shorter epochs, give the loader a Subset"
                        )

        yield from self._until_end(epochs())

    def every(self, steps: int) -> bool:
        return self._passed(steps) > 0 if self._plan.budget else super().every(steps)  # A budget may skip numbers.

    def before_step(self) -> None:
        """Work that is made up for gets the present learning rate, whatever the script derives from its number."""
        if self._present:
            set_options(self._optimizer, self._present)

    def after_step(self) -> None:
        """The last step ends with the final weights. A script updates its averages from here on."""
        if self._learner.drained:
            self.is_idle = True
        elif self._is_in_iteration and self.position == self._last:
            self._learner.deliver()
        self._averages.watch()

    def take_tokens(self) -> int:
        tokens, self._tokens = self._tokens, 0
        return tokens

    # ---- the start ----

    def _batches_of(self, loader: Any) -> Batches:
        loader = Wrapped(loader).inner
        return Batches(loader, loader.dataset, loader.sampler, "lease", 0, self._ranks, **self._options)

    def _passed_through(self, wrapped: Wrapped, length: int, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            yield from wrapped.passed(batch, self.position // length, is_last=(self.position + 1) % length == 0)

    def _begin(self, batches: Batches, count: int, start: int, *, length: int = 0, has_epochs: bool = False) -> None:
        """Recovers, and finds the first of `count` iterations. `length` is that of an epoch, or 0 for mere numbers."""
        optimizer, learner = self._optimizer, self._learner
        data = [one.join(self._ranks, lambda: learner.closed) for one in self.divided]
        steps, epochs = (math.inf, count // length) if length else (count, math.inf)
        self._plan = plan = Plan(batches, steps, epochs, 1)
        plan.uses_epochs, plan.ends_loop, self._last = has_epochs, leads_site(), count - 1
        plan.resume(start // length + start % length / plan.per_epoch if length else 0, start)
        self._numbers = numbers = Numbers(plan, count, start, length)
        if leads_site():
            mark_unfinished()
        report(Event.LOOPS)
        learner.follow_run()
        learner.defer_drained()  # The step counts, so the rest of its iteration must run too.
        if start:
            learner.resume_at(start, of_run=True)
        found, first = [one for one in schedulers_of(optimizer) if not follows_run(one)], FirstValues(optimizer)
        self._schedules = [LoopSchedule(one, first, 0, self._counts) for one in found if not follows_metric(one)]
        self._decrees = Decrees(optimizer, found, self._schedules, lambda: self._version(None))
        paces = {f"schedule {at}": one for at, one in enumerate(self._schedules)}
        shared = paces | {f"plateau {at}": one for at, one in enumerate(filter(follows_metric, found))}
        self._own = {**paces, **self._keep, "kept numbers": numbers, "kept averages": self._averages}
        optimizer.learner.recover(data=[*data, plan.loader], shared=shared, own=self._own)
        if self._schedules:  # The recovered rates may be those of another stage.
            first.restore_once()
        if self.lacks_start and not learner.ranks.of_leader(learner.budget)[0]:
            raise refused("refused-loop", LACKS_START)
        plan.begin(learner)
        learner.describe("batches of a step", "")  # Its first steps will show them.
        plan.early_stop.decides = True  # A `break` may depend on a number that only this learner has.
        dataset = data[0].dataset if data and not length else plan.dataset
        seeds_of_process().set_apart(plan.text_for_seeds, self._ranks[0], dataset, self._others)
        numbers.begin(learner)
        for schedule in self._schedules:
            schedule.begin_with(start, numbers.origin, length or count)
        self._others, self._highest, self._averages.first = (), numbers.served, min(start, numbers.first)

    # ---- the iterations ----

    def _iterations(self, tokens_of: Callable[[Any], int]) -> Iterator[Any]:
        yield from self._real_iterations(tokens_of, math.inf)
        yield from self._idle_iteration(self._plan.any_batch)

    def _real_iterations(self, tokens_of: Callable[[Any], int], end: float) -> Iterator[Any]:
        """Yields the batches while their numbers are below `end`. It closes the learner once all are merged."""
        plan, numbers, learner = self._plan, self._numbers, self._learner
        while numbers.next is not None and numbers.next < end:
            batch, steps, front = next(plan.endless()), learner.steps, self._front()
            self._share_decisions()
            for at, schedule in enumerate(self._schedules):
                was_paced = schedule.is_paced
                schedule.follow(self.iterations, front, is_regular=numbers.is_regular, is_late=numbers.next < front)
                if schedule.is_paced and not was_paced:  # After a kill, the first steps then have the right rates.
                    learner.save_own([f"schedule {at}"])
            self._present = options_of(self._optimizer) if self.iterations and numbers.next < front else []
            self._begin_iteration(numbers.next, front)
            self._tokens, self._is_in_iteration = self._tokens + tokens_of(batch), True
            yield batch
            self._leave_if_drained()
            self.before_step()
            self._averages.catch_up()
            self._is_in_iteration, numbers.served, self._present = False, self._highest, []
            numbers.note(self.position, has_stepped=learner.steps > steps)
            if learner.steps > steps:
                self._check_schedules(is_first=not steps)
                plan.early_stop.is_wished = self._is_told_to_stop
                plan.after_step()
                self._note_accumulation()
            numbers.look_ahead()
        if numbers.next is None:
            self._end()

    def _note_accumulation(self) -> None:
        """Stores the iterations of a step once they are known, so that a restart leases whole steps from its first."""
        per_step = self._numbers.per_step
        self._learner.describe("batches of a step", str(per_step) if per_step > 1 else "")
        if per_step > self._stored_per_step:
            self._stored_per_step = per_step
            self._learner.save_own(["kept numbers"])

    def _front(self) -> int:
        """Returns the next number, or a higher one that the run is known to have reached."""
        return max(self._numbers.next or 0, self._highest, self._numbers.first)

    def _final(self) -> int:
        """Returns the number with which training has ended."""
        return max(self._highest, self._numbers.first - 1, 0) if self._plan.early_stop.is_due else int(self._last)

    def _check_schedules(self, *, is_first: bool) -> None:
        for one in self._schedules:
            before, self._calls[one] = self._calls.get(one, 0), one.calls
            if one.calls == before and not is_first:
                self._unstepped.add(one)
            elif one.calls > before and one in self._unstepped:
                raise _refusal(
                    f"the {type(one.moved).__name__} to be stepped after each of the optimizer's steps, or only "
                    "between epochs or in a pause(). Let the scheduler count the steps, as StepLR and SequentialLR do"
                )

    def _counts(self) -> tuple[int, int] | None:
        return (self.iterations, self._highest + 1) if self._is_in_iteration and not self.is_idle else None

    def _counts_of_averages(self) -> tuple[int, int] | None:
        own = self.iterations + self.is_idle * (self._numbers.per_step - 1)  # An idle iteration stands for a step.
        return (own, self._highest + 1) if self._is_in_iteration and not self._is_pausing else None

    def _idle_iteration(self, batch: Callable[[], Any]) -> Iterator[Any]:
        """Lets the owner pause with the final weights if another learner has made the last step or stopped the run."""
        if self.iterations and (self._has_stopped_in_pause() or self.position == self._last):
            return
        self._begin_iteration(self._final(), self._final())
        self._is_in_iteration, self._restore_buffers = True, self._learner.keep_final_buffers()
        self._averages.watch()
        try:
            yield batch()
            self._averages.catch_up()
        finally:
            self._is_in_iteration = False
            self._restore_buffers()
            self._restore_buffers = lambda: None

    # ---- pauses ----

    def _pauses(self) -> bool:
        return leads_site() and not self._learner.drained

    def _version(self, every: int | None) -> int:
        """Returns a number for the present moment in the script, which is the same at all sites."""
        if not self._is_in_iteration and self._length:
            return (self._numbers.epoch_of(self._highest) + 1) * self._length
        return self._highest // (every or 1) * (every or 1) + 1

    @contextmanager
    def _for_a_pause(self, every: int | None) -> Iterator[None]:
        numbers, is_of_epoch = self._numbers, self._length and not self._is_in_iteration
        version, missed = self._version(every), self._missed_epochs if is_of_epoch else self._passed(every or 1) - 1
        missed = min(missed, (version - self._decrees.last[0] - 1) // (self._length if is_of_epoch else every or 1))
        self._restore_buffers()
        self.before_step()
        self._averages.catch_up()
        self._is_pausing = self._owes_save = True
        try:
            with (
                numbers.given_back(),
                on_global_weights(self._optimizer, self._model),
                self._decrees.watching(version, max(0, missed)),
            ):
                yield
        finally:
            self._is_pausing = False
        numbers.served, numbers.epoch = self._highest, numbers.epoch_of(self._highest) + bool(is_of_epoch)
        numbers.announce(self._decrees.last)
        self._present = self._present and options_of(self._optimizer)
        if self._learner.ranks.size == 1:  # Otherwise only this rank may be here.
            self._owes_save = False
            self._learner.save_own(self._own)

    def _share_decisions(self) -> None:
        """Adopts a new decree on all ranks. They also store what a pause has noted, such as its best loss."""
        learner, decree = self._learner, self._numbers.announce(self._decrees.last)
        news = learner.ranks.gather((self._owes_save, decree if decree != self._shared_decree else None))
        if (newest := news[0][1]) and newest[1]:
            self._decrees.adopt(newest)
            self._shared_decree = newest
        if any(owes_save for owes_save, _ in news):
            learner.save_own(self._own)
        self._owes_save = False

    def _has_stopped_in_pause(self) -> bool:
        return self._plan.early_stop.is_due and self._learner.ranks.of_leader(lambda: self._is_told_to_stop)

    def _look_for_stop(self) -> None:
        if not self._learner.closed:
            self._plan.early_stop.is_wished = self._is_told_to_stop
            self._plan.early_stop.look()

    # ---- the end ----

    def _until_end(self, iterations: Iterator[_T]) -> Generator[_T]:
        try:
            yield from iterations
        except GeneratorExit:
            if has_left_by_break():
                before_next_line(partial(self._leave, early=self.position < self._last))
            elif launched() and not sys.is_finalizing():
                before_next_line(self._refuse_to_go_on)
            raise
        self._leave(early=False)

    def _leave_if_drained(self) -> None:
        if self._learner.drained:
            raise self._learner.drained

    def _refuse_to_go_on(self) -> None:
        if self._learner.closed and not (self._has_ended and leads_site()):
            raise SystemExit  # The script has caught the one with which it was stopped.
        if not self._has_ended:
            raise _refusal(
                "the loop to run to its end or to be left by `break`. The script has caught an error from it, or an "
                "iterator beside it has run out. For a loader, write `optimizer.batches(loader, ...)`"
            )
        self._leave(early=False)

    def _end(self, *, early: bool = False) -> None:
        """Waits for the final weights. Raises SystemExit if another learner of the site runs the rest of the script."""
        self._leave_if_drained()
        is_after_epoch, self._is_in_iteration = early and self._length and not self._is_in_iteration, False
        if not self._learner.closed and (early or self._has_stopped_in_pause()):
            await_earlier_work(self._plan, self._learner, self._numbers.epoch + 1 if is_after_epoch else None)
            self._leave_if_drained()
        if not self._learner.closed:
            self._numbers.note_end(self._learner)
            prepare_end(self._plan, self._learner, early=early or self._plan.early_stop.is_due, waits=leads_run())
            finish(self._optimizer, self._model, None)
        self.is_idle = self._has_ended = True
        for schedule in self._schedules:
            schedule.is_idle = True
        if not leads_site():
            raise SystemExit

    def _leave(self, *, early: bool) -> None:
        self._end(early=early)
        self._share_decisions()
        self.is_idle = False
        for schedule in self._schedules:
            schedule.release()


def _samples_of(loader: Any) -> Callable[[Any], int]:
    loader = Wrapped(loader).inner
    size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    return (lambda _: size) if size else tokens_or_samples(None)


def _refusal(expected: str) -> Exception:
    return refused("refused-loop", f"the run cannot divide this loop among its learners: expected {expected}")
