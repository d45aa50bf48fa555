"""Passes the learning rates that one learner's script has decided on to all others."""

from __future__ import annotations

import base64
import copy
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from diloco._base.around import around_all
from diloco._loop.schedule import LoopSchedule, follows_metric, options_of, set_options
from diloco._model.state.schedules import plain, step_together
from diloco._model.state.serialise import as_bytes, pack, unpack


class Decrees:
    """Watches the parameter groups and the schedulers during a pause, and while a scheduler is given a metric.

    A decree has all values that have ever changed there. Its version is the position at which that was due, so of two
    sites that evaluate the same epoch, the first one decides.

    Attributes:
        last: The version and the text of the decree that this rank has made or adopted.
    """

    def __init__(
        self, optimizer: Any, schedulers: list[Any], schedules: list[LoopSchedule], version: Callable[[], int]
    ) -> None:
        """Takes a scheduler out of `schedules` once decrees move it. `version` is for a metric outside a pause."""
        self._optimizer, self._schedulers, self._schedules = optimizer, schedulers, schedules
        self._changed: dict[int, dict[str, Any]] = {}
        self.last, self._is_own, self._is_watching = (0, ""), False, False

        def step(call: Callable[..., None], scheduler: Any, /, *arguments: Any, **options: Any) -> None:
            with self.watching(version()) if scheduler in schedulers else ExitStack():
                call(scheduler, *arguments, **options)

        for kind in {type(one) for one in schedulers if follows_metric(one)}:
            around_all(kind, "step", step)

    @contextmanager
    def watching(self, version: int, missed: int = 0) -> Iterator[None]:
        """Makes a decree of what changes within the block. Schedulers make up for `missed` earlier ones."""
        if self._is_watching:
            yield
            return
        before, self._is_watching = copy.deepcopy(self._values()), True
        counting = [(one, one.last_epoch) for one in self._schedulers if not follows_metric(one)]
        try:
            with ExitStack() as stack:
                for schedule in self._schedules:
                    stack.enter_context(schedule.free_unless_paced())
                yield
            self._release(lambda one: any(one is it and one.last_epoch != then for it, then in counting))
            step_together([(one, missed * (one.last_epoch - then)) for one, then in counting])
            self._note(before, version)
        finally:
            self._is_watching = False

    def adopt(self, decree: tuple[int, str]) -> None:
        self._is_own, self.last = self._is_own and decree == self.last, decree
        theirs, self._changed = unpack(base64.b64decode(decree[1]))
        scale = self._first_rate() / theirs  # A later launch may have another learning rate.
        groups = len(self._optimizer.param_groups)
        for at, values in self._changed.items():
            values |= {"lr": values["lr"] * scale} if at < groups and "lr" in values else {}
        self._release(lambda one: groups + self._schedulers.index(one) in self._changed)
        self._write([values | self._changed.get(at, {}) for at, values in enumerate(self._values())])

    def _note(self, before: list[dict[str, Any]], version: int) -> None:
        changes = [
            {key: value for key, value in now.items() if repr(plain(value)) != repr(plain(then.get(key)))}
            for now, then in zip(self._values(), before, strict=False)
        ]
        if any(changes) and version <= self.last[0] and not self._is_own:
            self._write(before)
        elif any(changes):
            self._changed |= {at: self._changed.get(at, {}) | new for at, new in enumerate(changes) if new}
            text = base64.b64encode(as_bytes(pack((self._first_rate(), self._changed)))).decode()
            self.last, self._is_own = (max(version, self.last[0] + 1), text), True

    def _release(self, is_decreed: Callable[[Any], bool]) -> None:
        for schedule in [one for one in self._schedules if is_decreed(one.moved)]:
            self._schedules.remove(schedule)
            schedule.release()

    def _first_rate(self) -> float:
        return float(self._optimizer.defaults.get("lr") or 1)

    def _values(self) -> list[dict[str, Any]]:
        return options_of(self._optimizer) + [one.state_dict() for one in self._schedulers]

    def _write(self, values: list[dict[str, Any]]) -> None:
        set_options(self._optimizer, values)
        for one, state in zip(self._schedulers, values[len(self._optimizer.param_groups) :], strict=False):
            one.load_state_dict(state)
