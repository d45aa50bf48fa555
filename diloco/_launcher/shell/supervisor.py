"""Watches the learners of a site until they have ended: restarts those that die, and sends them home at the end."""

from __future__ import annotations

import math
import signal
import time
from abc import ABC, abstractmethod

from diloco._errors import counted
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.hang import budget_is_spent
from diloco._launcher.core.restarts import Restarts
from diloco._launcher.node.island import FINISHED, SCRIPT_FAILED, first_status_in
from diloco._launcher.node.watchdog import HUNG, WENT_BACK
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.child import Child, State
from diloco._launcher.shell.display import Display, Row
from diloco._launcher.shell.line import Line
from diloco._launcher.shell.notices import Notices
from diloco._launcher.shell.rotation import rotate
from diloco._shards import Status

_LATE_PODS = 5  # times --stop-s
_STEPS_PAST_BUDGET = 4  # a script that asks `optimizer.finished` has left its loop after at most two
_AFTER_SIGTERM_S = 35.0  # torchrun gives its ranks 30 s


class Supervisor(ABC):
    """`learners` is empty where the cluster starts them. They are then left running when the launcher is stopped."""

    _poll_s = 0.25

    def __init__(
        self,
        options: LaunchOptions,
        placement: Placement,
        line: Line,
        learners: list[Child],
        status: Status,
        display: Display,
        signals: list[int],
    ) -> None:
        self.status = status  # the last one that the syncer gave
        self.failure = ""
        self.merged = False  # whether a round of this launch has been
        self._options, self._line, self._display, self._signals = options, line, display, signals
        self._learners = {child.name: child for child in learners}
        self._stopping_since = math.inf
        self._earlier: dict[str, str] = {}  # by learner, the incarnation of a process that has died
        self._earlier |= {row["id"]: row["incarnation"] for row in status["learners"] if row["id"] in self._learners}
        self._step_at_budget: dict[str, int] = {}  # by incarnation
        self._drained: set[str] = set()  # incarnations
        self._placement = placement
        self._spent_at = math.inf
        self._left_early: set[str] = set()  # incarnations that were gone before the budget was spent
        self._restarts = {child.name: Restarts(options.max_restarts) for child in learners}
        self._killed: set[str] = set()
        self._notices = Notices()

    @property
    def budget(self) -> int:
        return int(self.status["settings"]["max_tokens"])

    @property
    def spent(self) -> bool:
        return budget_is_spent(self.status)

    @property
    def _stopping(self) -> bool:
        return self._stopping_since < math.inf

    def run(self) -> None:
        while True:
            # Before the status is asked for, which then has the last steps of these learners.
            ended = [child for child in self._learners.values() if child.has_ended()]
            answered = self._ask()
            if ended and not self._signals and self._placement.preempted():
                self._display.say("The job is being preempted.")
                self._signals.append(signal.SIGTERM)
            if self._signals and not self._stopping:
                hint = (
                    ". Press Ctrl-C again to save the model without waiting"
                    if self._signals[0] == signal.SIGINT
                    else ""
                )
                self._stop(f"stopping: the learners deliver their work{hint}" if self._learners else "stopping")
            if answered:
                self._note_progress()
            for child in ended:
                self._learner_ended(child)
            self._tend(answered)
            self._pass_on_notices()
            if self._stopping:
                self._send_all_home()
            elif self.spent:
                self._send_home_past_budget()
            for child in self._learners.values():
                if child.state is State.RESTARTING and (self._stopping or self.spent):
                    child.state = State.STOPPED
                if answered:  # a learner that waited for the syncer in vain would use up its restarts
                    child.restart_if_due()
            self._display.show(self.status["run_tokens"], self.budget, self._waiting(), self.rows())
            rotate(self._options.log("launch"))
            if self._over():
                return
            time.sleep(self._poll_s)

    @abstractmethod
    def _note_status(self) -> None:
        """After each answer of the syncer. It keeps `merged` up to date."""

    @abstractmethod
    def _tend(self, answered: bool) -> None:
        """Looks after what the site has beside its learners."""

    @abstractmethod
    def _syncer_runs(self) -> bool:
        """Whether learners can be drained."""

    def _note_silence(self, error: Exception) -> None:  # noqa: B027
        """After a request that the syncer has not answered."""

    def _give_up(self, child: Child) -> None:  # noqa: B027
        """After a learner has used up its restarts."""

    def _shown(self) -> list[str]:
        return self._options.names

    def _waiting(self) -> str:
        return str(self.status["waiting"]) if self._connected() and not self.spent else ""

    def repeat_warnings(self) -> None:
        for line in self._notices.summary():
            self._display.say(line)

    def rows(self) -> list[Row]:
        known = {row["id"]: row for row in self.status["learners"]}
        rows = []
        for name in self._shown():
            row, child = self._row(name), self._learners.get(name)
            rate = row["tokens_per_s"] if row and row["state"] == "live" else 0.0
            step = known[name]["step"] if name in known else 0
            rows.append(Row(name, self._state(row, child), step, rate, child.restarts if child else 0))
        return rows

    def _state(self, row: Status | None, child: Child | None) -> str:
        if child and child.state is not State.RUNNING:
            return child.state
        if row is None or (row["step"] == 0 and row["state"] != "gone"):
            return "starting"
        if child is None and row["finished"] and row["state"] == "gone":
            return "left"
        if row["incarnation"] in self._drained or row["finished"]:
            return "leaving"
        if row["state"] == "live" and row["suspect"]:
            return "outlier"
        return {"live": "training", "gone": "disconnected"}.get(row["state"], str(row["state"]))

    def _row(self, name: str) -> Status | None:
        """What the syncer knows of the learner's present process."""
        rows = (row for row in self.status["learners"] if row["id"] == name)
        return next((row for row in rows if row["incarnation"] != self._earlier.get(name)), None)

    def _connected(self) -> list[Status]:
        return [row for name in self._shown() if (row := self._row(name)) and row["state"] != "gone"]

    def _ask(self) -> bool:
        try:
            self.status = self._line.status()
        except (ConnectionError, ValueError) as error:
            self._note_silence(error)
            return False
        if not self.spent:
            self._left_early = {row["incarnation"] for row in self.status["learners"] if row["state"] == "gone"}
        self._note_status()
        return True

    def _note_progress(self) -> None:
        now = time.monotonic()
        for name in self._learners:
            if row := self._row(name):
                self._restarts[name].note(row["step"], now)

    def _pass_on_notices(self) -> None:
        now = time.monotonic()
        texts = [] if self._stopping or self.spent else list(self._notices.interval(self.status, now))
        texts += self._notices.storage(self.status, now)
        for child in self._learners.values():
            texts += self._notices.of_learner(child.name, child.new_lines(), now)
        for text in texts:
            self._display.say(text)

    def _over(self) -> bool:
        if self._learners:
            return not any(child.active for child in self._learners.values())
        return self._stopping or (self.spent and not self._connected() and not self._awaits_late_pods())

    def _awaits_late_pods(self) -> bool:
        """A pod that starts after the end learns of it only from the syncer. Without one it would keep its GPUs."""
        if not self._placement.in_pod or self._options.join:
            return False
        came = {row["id"] for row in self.status["learners"] if row["incarnation"] not in self._left_early}
        late = sorted(set(self._options.names) - came)
        if late and self._spent_at == math.inf:
            self._spent_at = time.monotonic()
            self._display.say(f"The syncer stays for {self._late_s:g} s, in case {', '.join(late)} should still start.")
        return bool(late) and time.monotonic() < self._spent_at + self._late_s

    @property
    def _late_s(self) -> float:
        return _LATE_PODS * self._options.stop_s

    def _stop(self, text: str) -> None:
        self._stopping_since = min(self._stopping_since, time.monotonic())
        self._display.say(text)

    def _fail(self, why: str, child: Child) -> None:
        self.failure = self.failure or child.report(why)

    def _learner_ended(self, child: Child) -> None:
        code = child.returncode
        assert code is not None
        if self._options.nodes > 1:
            code = first_status_in(child.last_output()) or code
        how = {SCRIPT_FAILED: "failed", HUNG: "hung"}.get(code, "died")
        if self._stopping:
            child.state = State.FAILED if child.name in self._killed else State.STOPPED
        elif code == 0 and self._has_finished(child):
            child.state = State.DONE
        elif code == WENT_BACK:
            self._display.say(f"The run has gone back to earlier weights, so {child.name} is restarted on them.")
            child.restart_after(0)
        elif code == SCRIPT_FAILED and not self.merged:
            child.state = State.FAILED
            self._fail(f"{child.name} failed before the first round", child)
            self._stop(f"stopping: {child.name} failed")
        elif self.spent:
            child.state = State.FAILED
            self._display.say(f"{child.name} {how} after the budget was spent; see {child.log}")
            if code == SCRIPT_FAILED:
                self._fail(f"{child.name} failed after the budget was spent", child)
        elif not self._restart(child, how):
            self._give_up(child)
        if child.state is State.RESTARTING and (row := self._row(child.name)):
            self._earlier[child.name] = row["incarnation"]

    def _has_finished(self, child: Child) -> bool:
        """srun also ends with status 0 when its node is lost. On a full disk the log cannot tell the two apart."""
        if child.command[0] != "srun" or FINISHED in child.last_output():
            return True
        row = self._row(child.name)
        return bool(self.status["storage"]["failures"] and row and row["finished"])

    def _restart(self, child: Child, how: str) -> bool:
        restarts = self._restarts[child.name]
        # Without a budget, a script that fails or hangs at its end would be repeated for ever.
        pause_s = restarts.take(always_counts=not self.budget and how in ("failed", "hung"))
        if pause_s is None:
            child.state = State.FAILED
            used = counted(restarts.limit, "restart is", "restarts are")
            self._display.say(f"{child.name} {how}, and its {used} used up; see {child.log}")
            return False
        self._display.say(f"{child.name} {how}; {restarts}; see {child.log}")
        child.restart_after(pause_s)
        return True

    def _drain(self, row: Status) -> None:
        if row["incarnation"] not in self._drained and self._line.drain(row["id"], self._options.stop_s):
            self._drained.add(row["incarnation"])

    def _send_home_past_budget(self) -> None:
        """Ends the loop of a script that does not ask whether the budget is spent."""
        for row in self._connected():
            if row["step"] >= self._step_at_budget.setdefault(row["incarnation"], row["step"]) + _STEPS_PAST_BUDGET:
                self._drain(row)

    def _send_all_home(self) -> None:
        overdue_s = time.monotonic() - self._stopping_since - self._options.stop_s
        syncer_runs = self._syncer_runs()
        for child in self._learners.values():
            if child.state is not State.RUNNING:
                continue
            row = self._row(child.name)
            if len(self._signals) > 1 or overdue_s > _AFTER_SIGTERM_S:
                self._killed.add(child.name)
                child.kill()
            elif row is None or row["step"] == 0 or overdue_s > 0 or not syncer_runs:
                child.terminate()
            elif row["state"] != "gone":
                self._drain(row)
