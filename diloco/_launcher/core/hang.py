"""Decides whether a learner hangs, from the syncer's status and from whether the learner's processes are busy."""

from __future__ import annotations

from diloco._shards import Status
from diloco._tools import units

BUSY_FACTOR = 12  # an evaluation, a checkpoint or a compilation may take this many times `hang_s`
_SLOW_STEPS = 10


class HangJudge:
    """`status` is from before the learner's start, and times are seconds since then."""

    def __init__(self, name: str, hang_s: float, stop_s: float, status: Status) -> None:
        self._name, self._hang_s, self._stop_s = name, hang_s, stop_s
        self._earlier = {row["incarnation"] for row in status["learners"]}
        self._step, self._step_s = 0, 0.0
        self._stepped_at = self._busy_at = self._first_step_at = 0.0
        self._spent_at: float | None = None
        self._saw_the_end = False
        self.trained_s = 0.0  # from its first step to its last

    @property
    def spent(self) -> bool:
        return self._spent_at is not None

    def verdict(self, status: Status | None, busy: bool, now: float) -> str:
        """Why the learner counts as hung, or "". `status` is None while the syncer is away."""
        if busy:
            self._busy_at = now
        excused = self._follow(status, now) if status else not self.spent
        if excused:
            self._stepped_at = self._busy_at = now
        idle_s, silent_s = now - self._busy_at, now - self._stepped_at
        most_idle_s, most_silent_s = self._hang_s, BUSY_FACTOR * self._hang_s
        if self._spent_at is not None and not self._saw_the_end and now - self._spent_at > self._stop_s:
            most_idle_s = min(most_idle_s, self._stop_s)
            most_silent_s = min(most_silent_s, self._spent_at + BUSY_FACTOR * self._stop_s - self._stepped_at)
        elif self._step == 0:  # it may be receiving weights or optimizer state over a slow link
            most_idle_s = most_silent_s
        if silent_s < _SLOW_STEPS * self._step_s:
            return ""
        if idle_s > most_idle_s:
            return f"it has made no step, and has used neither the CPU nor a disk, for {units.duration(idle_s)}"
        return f"it has made no step for {units.duration(silent_s)}" if silent_s > most_silent_s else ""

    def _follow(self, status: Status, now: float) -> bool:
        """Whether the learner has made a step, or waits for the run."""
        if not self.spent and budget_is_spent(status):
            self._spent_at = now
        rows = (row for row in status["learners"] if row["id"] == self._name)
        row = next((row for row in rows if row["incarnation"] not in self._earlier), None)
        if row is None:
            return False
        if self._step == 0:
            self._first_step_at = now
        elif row["step"] > self._step:
            self.trained_s = now - self._first_step_at
        stepped, self._step, self._step_s = row["step"] != self._step, row["step"], row["step_s"] or self._step_s
        self._saw_the_end = self._saw_the_end or row["finished"] or (stepped and self.spent)
        return bool(stepped or (row["state"] != "gone" and not self.spent and _is_held(row, status)))


def budget_is_spent(status: Status) -> bool:
    return bool(0 < int(status["settings"]["max_tokens"]) <= status["run_tokens"])


def _is_held(row: Status, status: Status) -> bool:
    """In lockstep, learners wait for the slowest one and for the syncer."""
    clocks = [one["clock"] for one in status["learners"] if one["state"] != "gone"]
    stands = status["paused"] or status["storage"]["rounds_wait"] or len(clocks) < status["quorum"]
    return bool(status["mode"] == "lockstep" and (stands or row["clock"] > min(clocks)))
