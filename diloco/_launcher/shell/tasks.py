"""Collects the results of actions for the machine, and drives those that take longer than one turn of its loop."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from diloco._base.display.command import CommandError
from diloco._launcher.core.events import Action, Ending, Outcome
from diloco._launcher.shell.shards import StartError

Task = Generator[None, None, None]  # It yields while it waits, and cleans up when it is closed.


def in_thread(work: Callable[[], None]) -> Task:
    """Does long work on files beside the launcher's loop. Closing the task waits for it, so none is left half done."""
    with ThreadPoolExecutor(1, "diloco-task") as pool:
        result = pool.submit(work)
        while not result.done():
            yield
        result.result()


def cancellable(work: Callable[[Callable[[], None]], None]) -> Task:
    """Like in_thread(), for work that often calls the function that it gets. That raises once the task is closed."""
    cancelled = threading.Event()

    def look() -> None:
        if cancelled.is_set():
            raise InterruptedError("the task was cancelled")

    with closing(task := in_thread(partial(work, look))):
        try:
            for _ in task:
                yield
        finally:
            cancelled.set()


class Tasks:
    def __init__(self) -> None:
        self._running: dict[Action, Task] = {}
        self._results: dict[Action, Ending] = {}

    @property
    def has_results(self) -> bool:
        return bool(self._results)

    def report(self, action: Action, result: Ending) -> None:
        self._results[action] = result

    def run(self, action: Action, work: Callable[[], None]) -> None:
        """Does the work at once."""
        self.report(action, _ending_of(work) or Ending(Outcome.FINISHED))

    def start(self, action: Action, task: Task) -> None:
        self._running[action] = task

    def cancel(self, action: Action) -> None:
        self._running.pop(action).close()

    def poll(self) -> dict[Action, Ending]:
        """Advances all tasks, and returns the results since the last call."""
        for action, task in list(self._running.items()):
            if result := _ending_of(partial(next, task)):
                del self._running[action]
                self.report(action, result)
        results, self._results = self._results, {}
        return results

    def close(self) -> None:
        for action in list(self._running):
            self.cancel(action)


def _ending_of(step: Callable[[], object]) -> Ending | None:
    """Makes one step. Returns the result if that has ended a task or has failed."""
    try:
        step()
    except StopIteration:
        return Ending(Outcome.FINISHED)
    except StartError as error:
        return error.ending
    except (CommandError, OSError) as error:
        return Ending(Outcome.REFUSED, str(error), getattr(error, "status", 1))
    return None
