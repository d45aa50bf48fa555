"""Lets the learners of a site write one after another, since their script gives all of them the same paths."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from diloco._base.display.waiting import WaitLine
from diloco._base.errors import log_warning
from diloco._base.light import light
from diloco._base.rank_reports import Event, report
from diloco._loop.handle import Ranks

_ASK_EVERY_S = 0.1


class Turns:
    """Gives one learner at a time the turn. Its ranks hold file locks, which end with their processes."""

    def __init__(self, folder: Path, learner: str, *, is_leader: bool, goes_last: bool) -> None:
        self._folder, self._learner, self._is_leader, self._goes_last = folder, learner, is_leader, goes_last
        self._until_exit, self._has_turn = ExitStack(), False
        if is_leader and not goes_last:
            self._wait(lambda: _lock(folder / f"{learner}.runs", self._until_exit))

    @contextmanager
    def briefly(self) -> Iterator[None]:
        """Has the turn within the block."""
        if self._has_turn or not self._is_leader:
            yield
            return
        with ExitStack() as held:
            self._wait(lambda: _lock(self._folder / "turn", held))
            self._has_turn = True
            try:
                yield
            finally:
                self._has_turn = False

    def take(self, ranks: Ranks) -> None:
        """Takes the turn for the rest of the script. All of `ranks` call it together."""
        self._wait(lambda: ranks.of_leader(self._try_to_take))
        if ranks.rank > 0:  # It may still read the script's files when rank 0 has ended.
            self._wait(lambda: _lock(self._folder / f"{self._learner}.{ranks.rank}.reads", self._until_exit))
        ranks.gather(None)
        self._has_turn = True

    def close(self) -> None:
        self._until_exit.close()

    def _try_to_take(self) -> bool:
        if self._has_turn or not self._is_leader:
            return True
        if self._goes_last and not self._are_free("*.runs"):
            return False
        with ExitStack() as held:
            if is_free := _lock(self._folder / "turn", held) and self._are_free("*.reads"):
                self._until_exit.push(held.pop_all())
        return is_free

    def _are_free(self, pattern: str) -> bool:
        with ExitStack() as probes:
            return all(_lock(file, probes) for file in self._folder.glob(pattern))

    def _wait(self, succeeds: Callable[[], bool]) -> None:
        what = "another learner's script, which may write the same files"
        line = WaitLine(what, lambda text: log_warning("long-wait", "[%s] %s", self._learner, text))
        while not succeeds():
            if self._is_leader:
                line.show()
            report(Event.WAITS)
            time.sleep(_ASK_EVERY_S)


def _lock(file: Path, held: ExitStack) -> bool:
    """Returns False if another process has the lock. A disk that is full or has no locks stops nobody."""
    with suppress(OSError), ExitStack() as attempt:
        file.parent.mkdir(parents=True, exist_ok=True)
        if light.try_lock(attempt.enter_context(file.open("a")).fileno()) == "held":
            return False
        held.push(attempt.pop_all())
    return True
