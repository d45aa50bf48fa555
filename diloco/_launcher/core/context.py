"""What all parts of the machine know about the present, and where they put their actions."""

from __future__ import annotations

import enum
import signal
from collections.abc import Hashable

from diloco._launcher.core.events import Action, Observation, Say
from diloco._launcher.core.timer import Timer
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions


class Phase(enum.Enum):
    STARTING = enum.auto()  # until the syncer answers, and suits this launch
    TRAINING = enum.auto()
    DRAINING = enum.auto()  # the launch was stopped, and its learners deliver their work
    FINALISING = enum.auto()  # until the weights change no more
    SAVING = enum.auto()  # until they are on a disk of this site
    SERVING = enum.auto()  # until the other sites have them, and the scripts have ended
    CLOSING = enum.auto()  # until the shards have ended, and the model is written
    EXPORTING = enum.auto()  # until the model's folder is written
    ENDED = enum.auto()


class Context:
    """Holds the last observation and collects actions. With `in_pod`, the cluster starts the learners."""

    def __init__(self, options: LaunchOptions, in_pod: bool) -> None:
        self.options, self.in_pod = options, in_pod
        self.late_s = 5 * options.stop_s  # how long a site or a pod that has vanished is awaited
        self.now = 0.0
        self.seen = Observation()
        self.answer: View | None = None  # the syncer's answer in this observation, if it gave one
        self.view = View()  # the last answer
        self.spent = False  # whether the budget is spent, even if a restarted shard counts fewer tokens
        # once it is spent, the tokens that even the last shard has counted
        self.tokens_of_all_shards: int | None = None
        self.stopping = False
        self.failures: list[Say] = []
        self.failure_status = 1
        self._actions: list[Action] = []
        self._said: set[Hashable] = set()
        self.without_merge = self.timer()  # the time since the last merge
        self.without_weights = self.timer()  # how long the running shards have lacked weights

    def observe(self, seen: Observation, now: float) -> None:
        seen = seen._replace(stop_asked=True) if self.seen.stop_asked else seen
        self.seen, self.now = seen, now
        self.answer = seen.answer if isinstance(seen.answer, View) else None
        if answer := self.answer:
            same_run = (answer.timeline, answer.budget) == (self.view.timeline, self.view.budget)
            self.spent = answer.spent or (self.spent and same_run)
            if not self.spent:
                self.tokens_of_all_shards = None
            elif answer.spent and not answer.silent:
                self.tokens_of_all_shards = max(self.tokens_of_all_shards or 0, answer.tokens - answer.shard_lag)
            if answer.rounds_merged != self.view.rounds_merged:
                self.without_merge.stop()
            self.view = answer
        self.without_merge.start()
        self.without_weights.run_while(bool(self.full_answer and not self.full_answer.has_weights))

    @property
    def full_answer(self) -> View | None:
        """The answer of this moment, if it comes from all shards."""
        return self.answer if self.answer and not self.answer.silent else None

    @property
    def has_deadline(self) -> bool:
        """Whether a stop must end in time, because the user has set --stop-s or SIGTERM has announced a kill."""
        return not self.options.patient or signal.SIGTERM in self.seen.signals

    def timer(self) -> Timer:
        return Timer(lambda: self.now)

    def do(self, action: Action) -> None:
        self._actions.append(action)

    def say_once(self, topic: Hashable, text: str, code: str = "", log_of: str = "") -> None:
        if topic not in self._said:
            self._said.add(topic)
            self.do(Say(text, code, log_of))

    def stop(self, why: str) -> None:
        """Begins to stop the launch, and tells the user why."""
        self.stopping = True
        self.say_once("stop", f"stopping: {why}")

    def fail(self, code: str, text: str, log_of: str = "") -> None:
        """Records an error with which the launch will end. Only the first of each code is kept."""
        if all(failure.code != code for failure in self.failures):
            self.failures.append(Say(text, code, log_of))

    def take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions
