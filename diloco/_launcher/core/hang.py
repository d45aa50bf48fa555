"""Decides whether a learner hangs, from the syncer's state and from whether the learner's processes are busy."""

from __future__ import annotations

from diloco._base.display import units
from diloco._C_light import LearnerState
from diloco._launcher.core.view import View

BUSY_FACTOR = 12  # an evaluation, a checkpoint or a compilation may take this many times `hang_s`
_SLOW_STEPS = 10


class HangJudge:
    """Decides whether a learner hangs.

    The constructor's `view` must be from before the learner started. All times are seconds since that start.

    Attributes:
        idle_s: How long the script has been idle where it makes no steps: on the global weights or after its training.
    """

    def __init__(self, name: str, hang_s: float, stop_s: float, view: View) -> None:
        self._name, self._hang_s, self._stop_s = name, hang_s, stop_s
        self._earlier = {member.incarnation for member in view.members.values()}
        self._step, self.step_s = 0, 0.0
        self._stepped_at = self._busy_at = self._first_step_at = 0.0
        self._evaluating_s = self._active_at = self.idle_s = 0.0
        self._spent_at: float | None = None
        self._saw_the_end = False
        self.trained_s = 0.0  # from its first step to its last

    @property
    def spent(self) -> bool:
        return self._spent_at is not None

    def verdict(self, view: View | None, now: float, *, busy: bool, finished: bool) -> str:
        """Returns why the learner counts as hung, or "". `view` is None while the syncer is away.

        A script that has `finished` training, or that uses the global weights as in a pause(), is not judged by its
        steps, because such code may take any time. It may also wait for an upload or for another program.
        """
        if busy:
            self._busy_at = now
        evaluated_s = self._evaluating_s
        excused = self._follow(view, now) if view and not view.silent else not self.spent
        if busy or (excused and not finished) or not self._hang_s:
            self._active_at, self.idle_s = now, 0.0
        if finished or self._evaluating_s > evaluated_s:
            self._stepped_at, self._busy_at, self.idle_s = now, now, now - self._active_at
            self._spent_at = now if self.spent else None  # Only its next step can show it the end.
            where = "after its training" if finished else "in a pause or an evaluation"
            is_over = self.idle_s > BUSY_FACTOR * self._hang_s
            return f"it has been idle for {units.duration(self.idle_s)} {where}" if is_over else ""
        if excused or not self._hang_s:
            self._stepped_at = self._busy_at = now
            return ""
        idle_s, silent_s = now - self._busy_at, now - self._stepped_at
        most_idle_s, most_silent_s = self._hang_s, BUSY_FACTOR * self._hang_s
        if self._spent_at is not None and not self._saw_the_end and now - self._spent_at > self._stop_s:
            most_idle_s = min(most_idle_s, self._stop_s)
            most_silent_s = min(most_silent_s, self._spent_at + BUSY_FACTOR * self._stop_s - self._stepped_at)
        elif self._step == 0:  # it may be receiving weights or optimizer state over a slow link
            most_idle_s = most_silent_s
        if silent_s < _SLOW_STEPS * self.step_s:
            return ""
        if idle_s > most_idle_s:
            return f"it has made no step, and has neither computed nor used a disk, for {units.duration(idle_s)}"
        return f"it has made no step for {units.duration(silent_s)}" if silent_s > most_silent_s else ""

    def _follow(self, view: View, now: float) -> bool:
        """Whether the learner has made a step, or waits for the run."""
        if not self.spent and view.spent:
            self._spent_at = now
        member = view.members.get(self._name)
        if member is None or member.incarnation in self._earlier:
            return False
        self._evaluating_s = max(self._evaluating_s, member.evaluating_s)
        if self._step == 0:
            self._first_step_at = now
        elif member.step > self._step:
            self.trained_s = now - self._first_step_at
        stepped, self._step, self.step_s = member.step != self._step, member.step, member.step_s or self.step_s
        self._saw_the_end = self._saw_the_end or member.delivered or (stepped and self.spent)
        return stepped or (view.lockstep and member.connected and not self.spent and _is_held(member, view))


def _is_held(member: LearnerState, view: View) -> bool:
    """Whether the learner waits in lockstep for the slowest one or for the syncer."""
    clocks = [one.clock for one in view.members.values() if one.connected]
    return view.paused or view.rounds_wait or len(clocks) < view.quorum or member.clock > min(clocks)
