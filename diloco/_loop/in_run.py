"""A script's loop as one learner's part of a run."""

from __future__ import annotations

import atexit
import math
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

from torch import nn
from torch.utils.data import DataLoader

from diloco._base.errors import refused
from diloco._loop.alone import Loop, endless, has_left_by_break
from diloco._loop.batches import Batches
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import finish, prepare_end
from diloco._loop.handle import LearnerHandle, Wrapper
from diloco._loop.peers import is_next_in_line, leads_run, leads_site, mark_finished, mark_unfinished
from diloco._loop.plan import Plan
from diloco._loop.schedule import FirstValues, LoopSchedule, follows_metric, follows_run, schedulers_of
from diloco._loop.seeds import seeds_of_process
from diloco._loop.share import share_of
from diloco._loop.taken_over import taken_over
from diloco._loop.tokens import tokens_or_samples
from diloco._model.state.state import Stateful
from diloco.data import ShareLoader

_T = TypeVar("_T")
_ENDLESS = 1 << 40  # Stored runs know their count of steps as a dataset of this size.


class LoopInRun(Loop):
    """Makes this learner's passes, and numbers them by the work of all learners.

    The site's first learner makes one more pass after the run's end, with the last number and the final weights. The
    other learners never get that number, and their script ends with the loop.
    """

    def __init__(
        self,
        optimizer: Wrapper,
        model: nn.Module,
        keep: Mapping[str, Stateful],
        options: Mapping[str, Any],
        generators: Iterable[object],
    ) -> None:
        """Joins the run. `options` are for the ShareLoader, and the `generators` among the objects get new seeds."""
        super().__init__()
        self._optimizer, self._model, self._keep, self._generators = optimizer, model, keep, generators
        self._learner, self._options = LearnerHandle(optimizer), dict(options)
        if self._learner.steps:
            raise _refusal("no step() before the loop. To warm kernels up, step optimizer.inner")
        self._ranks = self._options.pop("ranks", (self._learner.ranks.rank, self._learner.ranks.size))
        self._own = self._tokens = 0  # the passes of this process, and the tokens that no step has taken
        self._stepped = 0, 0  # the learner's steps, and `_own` after the last of them
        self._is_in_pass = self._has_paused = False
        self._restore_buffers: Callable[[], None] = lambda: None  # Only the last pass has something to undo.
        self._calls: dict[LoopSchedule, int] = {}  # of each, until the last step
        self._unstepped: set[LoopSchedule] = set()  # These have missed one of the optimizer's steps.

    def steps(self, count: int, start: int) -> Generator[int]:
        self._begin_counting(count, start, [])
        tokens = int(self._learner.ranks.rank == 0)  # The tokens of the run are then its steps.
        yield from self._until_end(self.position for _ in self._passes(lambda _: tokens))

    def batches(self, loader: Any, count: int) -> Generator[tuple[int, Any]]:
        share = share_of(loader, "lease", 0, self._ranks, **self._options)
        self._begin_counting(count, 0, [share])
        batches, samples_of = endless(share), _samples_of(loader)

        def numbered() -> Iterator[tuple[int, Any]]:
            for _ in self._passes(lambda _: 0):
                self._tokens += samples_of(batch := next(iter(loader) if self.is_idle else batches))
                yield self.position, batch

        yield from self._until_end(numbered())

    def batches_of_epochs(self, loader: Any, count: int) -> Generator[tuple[int, Any]]:
        self._begin_epochs(count, loader, 0, uses_epochs=False)
        yield from self._until_end((self.position, batch) for batch in self._passes(_samples_of(loader)))

    def epochs(self, count: int, loader: Any, start: int) -> Generator[int]:
        self._begin_epochs(count, loader, start, uses_epochs=True)
        plan, length, samples_of, number = self._plan, len(loader), _samples_of(loader), -1

        def of_run() -> int:
            return min(count - 1, self._position_of_run() // length if plan.budget else plan.whole_epochs)

        def of_epoch(plain: Iterator[Any]) -> Iterator[Any]:
            if not self._learner.closed:
                yield from self._real_passes(samples_of, lambda: of_run() > number)
            if plan.is_done:
                self._end()
                if number == count - 1 and not plan.early_stop.is_due:
                    yield from self._idle_pass(next(plain))

        def numbers() -> Iterator[int]:
            nonlocal number
            with taken_over(loader, of_epoch) as taken:
                while number < count - 1:
                    if plan.is_done:
                        self._end()
                    if plan.early_stop.is_due:
                        return
                    before, number = number, count - 1 if self._learner.closed else of_run()
                    for schedule in self._schedules:
                        schedule.enter_epoch(number, after_another=before >= 0)
                    taken.begin_epoch()
                    yield number
                    self._look_for_stop()
                    if not (taken.is_read or plan.early_stop.is_due):
                        raise _refusal(
                            "every epoch to loop over the loader of epochs() to its end, with gradients enabled. For "
                            "shorter epochs, give the loader a Subset"
                        )

        yield from self._until_end(numbers())

    def take_tokens(self) -> int:
        tokens, self._tokens = self._tokens, 0
        return tokens

    # ---- the start ----

    def _begin_counting(self, count: int, start: int, data: Sequence[ShareLoader]) -> None:
        """Leases the steps like samples, so that the run's record of them outlasts restarts and forgets lost work."""
        numbers = DataLoader[int](range(_ENDLESS))  # type: ignore[arg-type]
        batches = Batches(numbers, numbers.dataset, numbers.sampler, "lease", 0, (0, 1), name="steps")
        self._plan = Plan(batches, count, math.inf, 1, lambda _: 1)
        self._plan.uses_epochs, self._counts_passes = False, True
        self._plan.resume(0, start)
        self._begin(count, start, data)

    def _begin_epochs(self, count: int, loader: Any, start: int, *, uses_epochs: bool) -> None:
        batches = Batches(loader, loader.dataset, loader.sampler, "lease", 0, self._ranks, **self._options)
        self._plan = Plan(batches, math.inf, count, 1, _samples_of(loader))
        self._plan.uses_epochs, self._counts_passes = uses_epochs, False
        self._plan.resume(start, start * len(loader))
        self._begin(count * len(loader), start * len(loader), [])

    def _begin(self, count: int, start: int, data: Sequence[ShareLoader]) -> None:
        optimizer, learner, plan = self._optimizer, self._learner, self._plan
        if leads_site():
            mark_unfinished()
        learner.follow_run()
        if start:
            learner.resume_at(start)
        found = [one for one in schedulers_of(optimizer) if not follows_run(one)]
        first = FirstValues(optimizer)
        self._by_metric = list(filter(follows_metric, found))
        self._schedules = [LoopSchedule(one, first, 0, self._counts) for one in found if one not in self._by_metric]
        paces = {f"schedule {at}": one for at, one in enumerate(self._schedules)}
        shared = paces | {f"plateau {at}": one for at, one in enumerate(self._by_metric)}
        optimizer.learner.recover(data=[*data, plan.loader], shared=shared, own={**paces, **self._keep})
        if self._schedules:  # The recovered rates may be those of another stage.
            first.restore_once()
        plan.begin(learner)
        dataset = data[0].dataset if data else plan.dataset
        seeds_of_process().set_apart(plan.text_for_seeds, self._ranks[0], dataset, self._generators)
        self._generators = ()
        self._last = count - 1
        self._next = self._position_of_run()
        self._highest = self._next - 1 if learner.has_trained_before else min(self._next, start) - 1
        self._follow()

    # ---- the passes ----

    def _until_end(self, passes: Iterator[_T]) -> Generator[_T]:
        try:
            for one in passes:  # noqa: UP028 The passes must be closed after the end, and not before it.
                yield one
        except GeneratorExit:
            if has_left_by_break():
                self._end(by_break=True)
                self._leave_to_script()
            raise
        self._leave_to_script()

    def _passes(self, tokens_of: Callable[[Any], int]) -> Iterator[Any]:
        yield from self._real_passes(tokens_of, lambda: False)
        self._end()
        if not self._plan.early_stop.is_due:
            yield from self._idle_pass(None if self._counts_passes else self._plan.any_batch())

    def _real_passes(self, tokens_of: Callable[[Any], int], is_over: Callable[[], bool]) -> Iterator[Any]:
        plan = self._plan
        while not (plan.is_done or (self._counts_passes and self._own and self._next >= max(1, self._last))):
            batch = next(plan.endless())
            self._begin_pass(max(0, min(self._next, int(self._last) - 1)))
            self._own, self._tokens, self._is_in_pass = self._own + 1, self._tokens + tokens_of(batch), True
            yield batch
            self._is_in_pass, self._next = False, self.position + 1
            if self._learner.steps > self._stepped[0]:
                self._after_step()
            self._follow()
            if is_over():
                return

    def _after_step(self) -> None:
        """Moves to the run's position, by a multiple of the passes that the step has taken.

        So `(step + 1) % n == 0` still ends every n-th pass of a loop that accumulates gradients that way. A process's
        first step may have taken fewer passes than the others.
        """
        steps, own = self._stepped
        self._stepped, passes = (self._learner.steps, self._own), self._own - own
        self._plan.early_stop.is_wished = self._is_told_to_stop
        self._plan.after_step()
        self._check_schedules(is_first=not steps)
        self._keep_results_of_pause()
        if steps:
            wanted = min(self._position_of_run(), int(self._last) - passes)
            self._next = max(0, self._next + max(-1, (wanted - self._next) // passes) * passes)

    def _check_schedules(self, *, is_first: bool) -> None:
        for one in self._schedules:
            before, self._calls[one] = self._calls.get(one, 0), one.calls
            if one.calls == before and not is_first:
                self._unstepped.add(one)
            elif one.calls > before and one in self._unstepped:
                raise _refusal(
                    f"the {type(one.moved).__name__} to be stepped after each of the optimizer's steps, or only "
                    "between epochs. Let the scheduler count the steps, as StepLR and SequentialLR do"
                )

    def _position_of_run(self) -> int:
        return min(int(self._last), int(round(self._plan.progress * (self._last + 1), 6)))

    def _counts(self) -> tuple[int, float] | None:
        return (self._own, self.position + 1) if self._is_in_pass else None

    def _follow(self) -> None:
        for schedule in self._schedules:
            schedule.follow(self._own, self._next)

    def _idle_pass(self, batch: Any) -> Iterator[Any]:
        self._begin_pass(int(self._last))
        self._is_in_pass, self._restore_buffers = True, self._learner.keep_final_buffers()
        try:
            yield batch
        finally:
            self._restore_buffers()
            self._restore_buffers = lambda: None

    # ---- pauses and the end ----

    def _pauses(self) -> bool:
        return leads_site() or self._learner.closed

    @contextmanager
    def _for_a_pause(self) -> Iterator[None]:
        before, self._has_paused = [one.last_epoch for one in self._by_metric], True
        self._restore_buffers()
        with on_global_weights(self._optimizer, self._model):
            yield
        if before != [one.last_epoch for one in self._by_metric] and not self._learner.closed:
            raise _refusal(
                "all learners to step a scheduler that follows a metric, and only one runs a pause(). Evaluate inside "
                "`with optimizer.global_weights():` instead, and step the scheduler after that"
            )

    def _keep_results_of_pause(self) -> None:
        """Stores the kept objects, or a restart would bring back an older best loss, and overwrite a better model.

        A pause itself cannot do that, because only one rank may run it.
        """
        if self._keep and any(self._learner.ranks.gather(self._has_paused)):
            self._learner.save_own(self._keep)
        self._has_paused = False

    def _look_for_stop(self) -> None:
        if not self._learner.closed:
            self._plan.early_stop.is_wished = self._is_told_to_stop
            self._plan.early_stop.look()

    def _end(self, *, by_break: bool = False) -> None:
        """Waits for the final weights. Raises SystemExit if another learner of the site runs the rest of the script."""
        learner = self._learner
        if learner.closed:
            return
        prepare_end(self._plan, learner, early=by_break or self._plan.early_stop.is_due, waits=leads_run())
        goes_on = by_break or leads_site() or learner.ranks.of_leader(lambda: is_next_in_line(learner))
        finish(self._optimizer, self._model, None)
        self.is_idle = True
        for schedule in self._schedules:
            schedule.is_idle = True
        if not goes_on:
            raise SystemExit

    def _leave_to_script(self) -> None:
        self._end()
        self._keep_results_of_pause()
        self.is_idle = False
        for schedule in self._schedules:
            schedule.release()
        if leads_site() and self._learner.ranks.rank == 0:
            atexit.register(_note_end_of_script)


def _note_end_of_script() -> None:
    if not hasattr(sys, "last_value"):  # which an exception has left
        mark_finished()


def _samples_of(loader: Any) -> Callable[[Any], int]:
    size = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    return (lambda _: size) if size else tokens_or_samples(None)


def _refusal(expected: str) -> Exception:
    return refused("refused-loop", f"the run cannot divide this loop among its learners: expected {expected}")
