"""One process of a launch over all its incarnations: whether it runs, and how often and how soon it is restarted."""

from __future__ import annotations

from diloco._base.display import units
from diloco._base.errors import counted
from diloco._base.old_python import StrEnum
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Kill, Outcome, Say, Start, Terminate

IN_A_ROW = 3
HEALTHY_S = 60.0  # A process that has worked this long is no longer failing in a row.
HOPELESS_S = 6 * 3600.0  # After this long without any merge, errors no longer count as temporary.
_PAUSES_S = (0.5, 2.0, 8.0, 30.0, 60.0, 120.0, 300.0)


class ProcessState(StrEnum):
    RUNNING = "running"
    RESTARTING = "restarting"
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"


class Supervised:
    """Tracks one learner, shard or download, and emits the actions that start and end its process."""

    def __init__(self, name: str, context: Context) -> None:
        self.name, self._context = name, context
        self.state = ProcessState.STOPPED
        self.restarts = 0
        self.progress = 0.0  # of this incarnation
        self.terminated = self.killed = False
        self.since_terminated = context.timer()
        self.awaits_syncer = context.timer()  # while its restart waits for an answer
        self._failures = self._in_a_row = self._without_work = 0
        self._due_at = self._first_work_at = 0.0

    @property
    def running(self) -> bool:
        return self.state is ProcessState.RUNNING

    @property
    def active(self) -> bool:
        return self.state in (ProcessState.RUNNING, ProcessState.RESTARTING)

    @property
    def fails_to_start(self) -> bool:
        """Whether it has used up its restarts in a row without any progress, and now waits for a further one."""
        is_patient = self._context.options.max_restarts is None
        return is_patient and self.state is ProcessState.RESTARTING and self._without_work > IN_A_ROW

    def start(self) -> None:
        self.state, self.progress, self.terminated, self.killed = ProcessState.RUNNING, 0.0, False, False
        self.since_terminated.stop()
        self._context.do(Start(self.name))

    def note(self, progress: float) -> None:
        """Records `progress`, which grows from 0 while the process works. Starting and hanging do not count."""
        if progress > self.progress:
            self._first_work_at = self._first_work_at if self.progress else self._context.now
            self.progress = progress
            if self._context.now - self._first_work_at >= HEALTHY_S:
                self._in_a_row = 0

    def failed(self, outcome: str, *, patient: bool) -> bool:
        """Handles a failure, and returns whether the process will be restarted.

        Without --max-restarts, it gets three restarts in a row. A `patient` one gets more, with growing pauses.
        """
        context, most = self._context, self._context.options.max_restarts
        self._failures, self._in_a_row = self._failures + 1, self._in_a_row + 1
        self._without_work = 0 if self.progress else self._without_work + 1
        used, limit = (self._in_a_row, IN_A_ROW) if most is None else (self._failures, most)
        pause_s, log = self._pause_s(), context.options.log(self.name)
        if used <= limit:
            has_no_limit = most is None and patient
            count = f"{used}" if has_no_limit else f"{used} of {limit}"
            row = " in a row" if most is None and (used > 1 or not patient) else ""
            advice = ". If it was only waiting, raise --hang-s" if outcome == Outcome.HUNG else ""
            context.do(Say(f"{self.name} {outcome}; restart {count}{row}; see {log}{advice}", "restarted"))
        elif most is None and patient and context.without_merge.elapsed_s < HOPELESS_S:
            text = f"{self.name} {outcome} again. The run has trained, so it is restarted in {units.duration(pause_s)}"
            context.do(Say(text, "keeps-failing", self.name if used == limit + 1 else ""))
        else:
            self.give_up(f"{outcome}, and its {counted(used - 1, 'restart is', 'restarts are')} used up")
            return False
        self.restart_after(pause_s)
        return True

    def give_up(self, why: str) -> None:
        self.state = ProcessState.FAILED
        self._context.do(Say(f"{self.name} {why}; see {self._context.options.log(self.name)}", "given-up"))

    def restart_after(self, pause_s: float | None = None) -> None:
        self.state = ProcessState.RESTARTING
        self._due_at = self._context.now + (self._pause_s() if pause_s is None else pause_s)

    def reset_failures(self) -> None:
        """Ends the row of failures, and any pause."""
        self._in_a_row, self._due_at = 0, 0.0

    def restart_if_due(self) -> None:
        if self.state is ProcessState.RESTARTING and self._context.now >= self._due_at:
            self.restarts += 1
            self.start()

    def cancel_restart(self) -> None:
        if self.state is ProcessState.RESTARTING:
            self.state = ProcessState.STOPPED

    def terminate(self) -> None:
        """Sends SIGTERM, but only once, since a second signal would cut the delivery short."""
        if self.running and not self.terminated:
            self.terminated = True
            self.since_terminated.start()
            self._context.do(Terminate(self.name))

    def kill(self) -> None:
        if self.running and not self.killed:
            self.terminated = self.killed = True
            self._context.do(Kill(self.name))

    def _pause_s(self) -> float:
        return _PAUSES_S[min(max(self._in_a_row, 1), len(_PAUSES_S)) - 1]
