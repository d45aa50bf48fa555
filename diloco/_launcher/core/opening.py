"""Decides which state the first site continues from, and starts its shards on that state."""

from __future__ import annotations

from diloco._base.display import units
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Action, Cancel, Ending, GoBack, Open, Outcome, RestoreRescued, TakeOver
from diloco._launcher.core.process import IN_A_ROW

_RETRY_S = 3.0
START_S, START_TRAINED_S = 600.0, 3600.0  # A shard reads its stored weights before it listens.


class Opening:
    """Takes one step at a time, and the next only when that has succeeded."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._done: set[Action] = set()
        self._pending: Action | None = None
        self._starting = context.timer()
        self._retry_at, self._errors = 0.0, 0

    @property
    def is_done(self) -> bool:
        return Open() in self._done

    @property
    def changes_files(self) -> bool:
        """Whether a step is under way that cannot be cancelled."""
        return self._pending not in (None, Open())

    def observe(self, trained: bool) -> None:
        if (step := self._pending) and (result := self._context.seen.results.get(step)):
            self._pending = None
            if result.outcome is Outcome.FINISHED:
                self._done.add(step)
            else:
                self._failed(step, result, trained)

    def advance(self, trained: bool) -> None:
        context = self._context
        if self._pending is None and context.now >= self._retry_at:
            self._pending = next(step for step in self._steps() if step not in self._done)
            self._starting.restart()
            context.do(self._pending)
        limit_s = context.late_s if context.stopping else START_TRAINED_S if trained else START_S
        if self._pending == Open() and self._starting.elapsed_s > limit_s:
            advice = f"see its log in {context.options.log('').parent}, and check that its hosts can start a process"
            context.fail("start-refused", f"the syncer has not started within {units.duration(limit_s)}; {advice}")

    def cancel(self) -> None:
        if self._pending == Open():
            self._context.do(Cancel(Open()))
            self._pending = None

    def _steps(self) -> list[Action]:
        """Lists what this launch needs. Going back abandons rescued weights with the rest of the state."""
        found = self._context.seen.found
        steps: list[Action] = [TakeOver()] if found.joined_state else []
        if found.wants_snapshot:
            steps.append(GoBack())
        elif found.rescued_weights:
            steps.append(RestoreRescued())
        return [*steps, Open()]

    def _failed(self, step: Action, result: Ending, trained: bool) -> None:
        self._retry_at, self._errors = self._context.now + _RETRY_S, self._errors + 1
        may_pass = result.outcome is Outcome.KILLED or (result.outcome is Outcome.FAILED and trained)
        if not may_pass or self._errors > IN_A_ROW:
            self._context.failure_status = result.status
            code = "take-over-refused" if step == TakeOver() else "start-refused"
            self._context.fail(code, result.text.removesuffix(f" [{code}]"))
