"""Moves a script's schedulers by the progress of the whole run, and not by one learner's steps."""

from __future__ import annotations

import copy
import inspect
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from diloco._base.around import around_all
from diloco._model.state.schedules import SCHEDULED, schedulers_in, step_together
from diloco._model.state.schedules import follows_run as follows_run


def schedulers_of(optimizer: Any, others: Iterable[Any] = ()) -> list[Any]:
    """Finds the outermost schedulers that set the rates of an optimizer, in the same order in every process."""
    places = {id(group): at for at, group in enumerate(optimizer.param_groups)}

    def order(one: Any) -> tuple[int, str]:
        return places.get(id(one.optimizer.param_groups[0]), 0), type(one).__name__

    return sorted(dict.fromkeys([*schedulers_in(optimizer.param_groups), *others]), key=order)


def follows_metric(scheduler: Any) -> bool:
    return "metrics" in inspect.signature(scheduler.step).parameters


def options_of(optimizer: Any) -> list[dict[str, Any]]:
    """Returns a copy of what schedulers may have written into each parameter group."""
    return [{key: copy.deepcopy(one[key]) for key in one.keys() & SCHEDULED} for one in optimizer.param_groups]


def set_options(optimizer: Any, options: list[dict[str, Any]]) -> None:
    """Writes them back. A tensor stays in its place, since a compiled step may refer to it."""
    for group, values in zip(optimizer.param_groups, options, strict=False):
        for key, value in values.items():
            group[key] = group[key].fill_(float(value)) if isinstance(group.get(key), Tensor) else value


class FirstValues:
    """What the schedulers of an optimizer have written into its groups before any of them is moved."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer, self._values = optimizer, options_of(optimizer)

    def restore_once(self) -> None:
        if self._values:
            set_options(self._optimizer, self._values)
        self._values = []


class Schedule:
    """Takes a scheduler over until release(). Only go_to() moves it, and others' calls and loaded states do not."""

    def __init__(self, scheduler: Any, first: FirstValues, *, is_smooth: bool = False) -> None:
        """All schedules of an optimizer share its `first` values.

        `is_smooth` allows fractions of steps, which a script's own function may not expect.
        """
        self.moved, self._first, self._is_smooth = scheduler, first, is_smooth
        self._reached = getattr(scheduler, "last_epoch", 0)
        self._is_free = self._is_released = False
        if isinstance(scheduler, LRScheduler):  # or torch warns of a step before the optimizer's first
            vars(scheduler.optimizer)["_opt_called"] = True
        # These are hooks on the class, because an attribute of the object would enter its state_dict().
        around_all(type(scheduler), "step", self._step)
        around_all(type(scheduler), "load_state_dict", self._load)

    def go_to(self, step: float) -> None:
        """Moves the scheduler to this step.

        Most schedulers derive a rate from the last one. They make every step, and begin at their own first rate, which
        recovery may have replaced.
        """
        self._first.restore_once()
        own, self._is_free = self.moved, True
        try:
            if isinstance(own, LambdaLR):
                vars(own)["last_epoch"] = (step if self._is_smooth else int(step)) - 1
                own.step()
            elif hasattr(own, "last_batch_iteration"):  # This kind takes the step as an argument.
                own.step(int(step) - 1)
            elif (more := int(min(step, getattr(own, "total_steps", math.inf) - 1)) - self._reached) > 0:
                step_together([(own, more)])
                self._reached += more
        finally:
            self._is_free = False

    def release(self) -> None:
        """Lets the scheduler go on by itself, from the next whole step."""
        self._is_free = self._is_released = True
        if isinstance(self.moved, LambdaLR):
            self.moved.last_epoch = math.ceil(self.moved.last_epoch)

    def _step(self, step: Callable[..., None], scheduler: Any, /, *arguments: Any, **options: Any) -> None:
        if scheduler is not self.moved or self._is_free:
            step(scheduler, *arguments, **options)
        else:
            self._on_call(step, *arguments, **options)

    def _on_call(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        """Answers a call of the scheduler's step()."""

    def _load(self, load: Callable[..., None], scheduler: Any, /, *arguments: Any, **options: Any) -> None:
        if scheduler is not self.moved or self._is_free or follows_metric(scheduler):
            load(scheduler, *arguments, **options)


class LoopSchedule(Schedule):
    """Counts a loop's calls of a scheduler's step(), and adds those that the others' batches would have caused.

    Each call moves the scheduler at once, so that the script reads the rate of its next step.

    Attributes:
        calls: How often the script has stepped the scheduler within an epoch.
    """

    def __init__(
        self,
        scheduler: Any,
        first: FirstValues,
        skipped: int,
        batches: Callable[[], tuple[int, float] | None],
    ) -> None:
        """Follows a loop that has `skipped` so many epochs.

        `batches` returns those of this learner and of the run, or None between two epochs.
        """
        super().__init__(scheduler, first)
        self._skipped, self._batches = skipped, batches
        self._loaded = self._reached  # from the script's checkpoint
        self._last = 0, 0.0  # the batches by which it has last moved
        self.is_idle = False
        self.calls = self._counted = 0  # The second are those until the last batch ended.
        self._epoch_calls = self._new_epoch_calls = 0  # between epochs: all of them, and those since the last one
        self._first_call: tuple[int, int] | None = None  # the calls and this learner's batches, after the first call
        self._per_batch: float | None = None  # A learner that recovers knows it before its first step.
        self._origin, self._first_epoch = (0, 0), 0  # a batch with the calls before it. See begin_with().
        self._origin_of_run: tuple[int, int] | None = None
        self._given = deque[tuple[float, float]](maxlen=3)  # the batches and the argument of the last calls with one
        self._has_followed = self._is_newly_given = self._is_late = False
        self._offset, self._is_off = 0.0, False  # It makes up for the calls of irregular steps.
        # the last epoch that was entered, `_epoch_calls` at that time, and the calls that an epoch adds
        self._epoch, self._at_entry, self._per_epoch = 0, 0, 1

    @property
    def is_paced(self) -> bool:
        """Whether it is known how often the script steps the scheduler for each batch."""
        return bool(self._per_batch)

    def state_dict(self) -> dict[str, Any]:
        entered = self._epoch, self._at_entry, self._per_epoch
        pace = {"calls for each batch": self._per_batch, "arguments": list(self._given)}
        return pace | {"epoch": entered, "origin": self._origin_of_run}

    def load_state_dict(self, state: dict[str, Any], /) -> None:
        self._per_batch = state["calls for each batch"] or self._per_batch
        stored = [(batches, argument) for batches, argument in state.get("arguments", ())]
        self._given.extend(max(list(self._given), stored))  # The later calls win, whether a donor's or its own.
        self._origin_of_run = state.get("origin") or self._origin_of_run
        if (entered := state.get("epoch", (0,)))[0] > self._epoch:
            self._epoch, self._epoch_calls, self._per_epoch = entered
            self._at_entry = self._epoch_calls

    def begin_with(self, start: int, origin: int, length: int) -> None:
        """Counts from the script's `start` if it has loaded the scheduler, and else from the run's, which is `origin`.

        Both are batches, of which an epoch has `length`. So a loop may count from 1, or resume with a new scheduler.
        A checkpoint that a learner has saved may be a few steps off, so a run that goes on keeps its own count.
        """
        if start or not self._loaded:
            self._origin = (start, self._loaded) if self._loaded else (origin, 0)
            self._first_epoch = self._origin[0] // length - self._loaded
            self._origin = (self._loaded and self._origin_of_run) or self._origin
        self._origin_of_run = self._origin

    def enter_epoch(self, number: int, *, after_another: bool) -> None:
        """Makes up for the calls after the epochs that this learner has missed, and whose loop it does not run."""
        number -= self._first_epoch
        if after_another:
            self._epoch, self._per_epoch = self._epoch + 1, self._epoch_calls - self._at_entry
        # The number is lower than a stored one if the run has other data now, or has lost work.
        self._epoch_calls = max(0, self._epoch_calls + (number - self._epoch) * self._per_epoch)
        self._epoch, self._at_entry = number, self._epoch_calls
        if self._epoch_calls and not (self.calls or self._per_batch):
            self.go_to(self._epoch_calls)

    @contextmanager
    def free_unless_paced(self) -> Iterator[None]:
        """Lets the script step the scheduler itself within the block, unless it does so after its batches."""
        self._is_free = not (self.calls or self._per_batch)
        try:
            yield
        finally:
            self._is_free = self._is_released

    def follow(self, own: int, of_run: float, *, is_regular: bool = True, is_late: bool = False) -> None:
        """Measures how often the script steps, between two batches. It takes those of this learner and of the run.

        It measures only over regular steps, which have the script's usual number of batches. If the coming batch
        `is_late`, because it makes up for lost work, the script's calls do not move the scheduler during it.
        """
        self._continue_arguments(of_run)
        self._is_late = is_late
        ours = of_run - self._origin[0]
        has_stepped, self._counted, self._new_epoch_calls = self.calls > self._counted, self.calls, 0
        if self.is_idle or not (has_stepped or (self._per_batch and not own)):
            return
        if self._first_call and is_regular:
            self._per_batch = (self.calls - self._first_call[0]) / (own - self._first_call[1])
        elif has_stepped:
            self._first_call = self.calls, own
        if self._per_batch and has_stepped and (self._is_off or not is_regular):
            self._offset = math.ceil(round(ours * self._per_batch, 6)) - self.calls - (ours - own) * self._per_batch
        self._is_off = not is_regular
        self._go_by_batches(own, of_run)

    def go_by_batches(self, own: int, of_run: float) -> None:
        """Moves a scheduler that the script steps after its batches."""
        if self._per_batch and not self.is_idle:
            self._go_by_batches(own, of_run)

    def _continue_arguments(self, of_run: float) -> None:
        """Makes a call such as `step(epoch + i / len(loader))` for the last batch, which was another process's."""
        if len(self._given) == 3 and len({batches for batches, _ in self._given}) == 3 and not self.is_idle:
            before, slope = ((b[1] - a[1]) / (b[0] - a[0]) for a, b in pairwise(self._given))
            is_regular, (batches, argument) = slope > 0 and math.isclose(slope, before), self._given[-1]
            if not self._has_followed or (is_regular and self._is_newly_given and batches < of_run):
                self.moved.step(max(0, argument + is_regular * slope * (of_run - batches)))
        self._has_followed, self._is_newly_given = True, False

    def _on_call(self, step: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        batches = self._batches()
        if batches and self._is_late:
            self.calls += not (arguments or options)
            self._is_newly_given = bool(arguments)
        elif arguments or options:
            if not (self.is_idle and follows_metric(self.moved)):
                step(self.moved, *arguments, **options)
            if batches and len(arguments) == 1 and isinstance(arguments[0], int | float):
                self._given.append((batches[1], arguments[0]))
                self._is_newly_given = True
        elif batches or self.calls or self._per_batch:  # Some step on an epoch's last gradients.
            if not self.is_idle:
                self.calls += 1
                self._go_by_batches(*(batches or self._last))
        else:
            self._epoch_calls, self._new_epoch_calls = self._epoch_calls + 1, self._new_epoch_calls + 1
            self.go_to(self._epoch_calls + self._skipped * self._new_epoch_calls)

    def _go_by_batches(self, own: int, of_run: float) -> None:
        self._last = own, of_run
        ahead: float = self._loaded
        if self._per_batch is not None:
            ahead = self._origin[1] + (of_run - self._origin[0] - own) * self._per_batch + self._offset
        self.go_to(round(self.calls + ahead, 6))
