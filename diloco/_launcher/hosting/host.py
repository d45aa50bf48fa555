"""Decides what a joined site does with the shards that the first site asks it to host."""

from __future__ import annotations

from diloco._C_light import ActualState, Assignment, AssignmentReport, DesiredState, HostReport, SiteMessage
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Cancel, CopyShard, DropShard, Role, Say, Send, SetRole
from diloco._launcher.core.opening import START_S
from diloco._launcher.core.process import IN_A_ROW, ProcessState, Supervised

_COPY_AGAIN_S = 2.0


class Host:
    """Follows the placement, and reports on it. While no placement can be read, everything stays as it is."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._capacity = len(context.options.hosts_at)
        self._shards: dict[Assignment, _HostedShard] = {}
        self._goals: dict[Assignment, DesiredState] | None = None
        self._ending = context.timer()

    @property
    def is_needed(self) -> bool:
        """Whether the first site may still need a shard from this one."""
        return bool(self._goals) and any(one.is_alive for one in self._shards.values())

    @property
    def is_moving(self) -> bool:
        return any(goal is not DesiredState.SERVE for goal in (self._goals or {}).values())

    @property
    def running(self) -> bool:
        return any(one.running for one in self._shards.values())

    @property
    def is_overdue(self) -> bool:
        """Whether the launch is closing, and a shard has not ended in the time that storing its weights may take."""
        return self._ending.elapsed_s > START_S and self.running

    def withdraw(self) -> None:
        """Asks the first site to take its shards back."""
        self._capacity = 0

    def observe(self) -> None:
        for one in self._shards.values():
            one.observe()

    def advance(self) -> None:
        context, view, site = self._context, self._context.answer, self._context.options.site
        self._ending.stop()
        if view and view.placement:
            self._goals = {assignment: goal for assignment, goal in view.placement.goals if assignment.site == site}
            if self._capacity and site not in view.placement.hosts:
                text = f"until the first one gives `diloco invite --may-host DIRECTORY {site}`"
                text = text if view.placement.config else "because the first one keeps all of them"
                context.say_once("consent", f"Warning: This site hosts no shard {text}.", "may-not-host")
        if self._goals is not None:
            self._follow(self._goals)
        shards = tuple(one.report for assignment, one in self._shards.items() if assignment in (self._goals or {}))
        report = HostReport(self._capacity, context.options.learners, shards)
        has_news = view and 0 in view.shards and report != view.hosts.get(site)
        if has_news and (context.options.hosts_at or shards or site in context.view.hosts):
            context.do(Send(SiteMessage(host=report)))

    def end(self, at_once: bool) -> None:
        """Ends the processes. The files stay, since the first site may ask for them in a later launch."""
        self._ending.start()
        for one in self._shards.values():
            one.end(at_once)

    def _follow(self, goals: dict[Assignment, DesiredState]) -> None:
        context = self._context
        for assignment in {*context.seen.held, *goals} - self._shards.keys():
            if assignment.shard not in (other.shard for other in self._shards):  # One process has a shard's name.
                self._shards[assignment] = _HostedShard(assignment, context)
        for assignment, one in list(self._shards.items()):
            one.advance(goals.get(assignment, DesiredState.WAIT))
            if assignment not in goals and not one.running and self._is_back(assignment):
                del self._shards[assignment]
                context.do(DropShard(assignment))

    def _is_back(self, assignment: Assignment) -> bool:
        """Whether the run has the shard's weights without this site. A first site that has lost its state has not."""
        view = self._context.answer
        if not view or view.storage_error:
            return False
        return assignment.shard in view.assigned or (assignment.shard not in view.silent and view.has_model)


class _HostedShard:
    """Copies one shard and runs it. After a recall, a parked process serves its files."""

    def __init__(self, assignment: Assignment, context: Context) -> None:
        self._assignment, self._context = assignment, context
        self._process, self._role = Supervised(f"syncer-{assignment.shard}", context), Role()
        self._has_files = assignment in context.seen.held
        self._is_copying = self._has_failed = self._is_recalled = False
        self._copies, self._copy_at = 0, 0.0
        self._address = ""  # at which the present process listens

    @property
    def running(self) -> bool:
        return self._process.running

    @property
    def is_alive(self) -> bool:
        return not (self._has_failed and self._is_recalled)

    @property
    def report(self) -> AssignmentReport:
        if self._has_failed:
            has_stopped = self._is_recalled and not self.running
            return AssignmentReport(self._assignment, ActualState.PARKED if has_stopped else ActualState.FAILED)
        listening = ActualState.PARKED if self._role.parked else ActualState.SERVING
        return AssignmentReport(self._assignment, listening if self._address else ActualState.WAITING, self._address)

    def observe(self) -> None:
        context, process, copy = self._context, self._process, CopyShard(self._assignment)
        if ending := context.seen.ended.get(process.name):
            if process.terminated:
                process.state = ProcessState.STOPPED
            elif not process.failed(ending.text, patient=False):
                self._has_failed = True
        self._address = context.seen.listening.get(process.name, "") if process.running else ""
        if self._address:
            process.note(process.progress + 1)
        if result := context.seen.results.get(copy):
            self._is_copying, self._has_files = False, context.seen.succeeded(copy)
            self._copy_at = context.now + _COPY_AGAIN_S
            if not self._has_files and self._copies > IN_A_ROW:
                self._fail(f"it could not be copied ({result.text})")

    def advance(self, goal: DesiredState) -> None:
        context, process = self._context, self._process
        if goal is DesiredState.RETURN and not self._is_recalled:  # One that cannot merge may still serve its files.
            self._is_recalled, self._has_failed = True, False
            process.reset_failures()
        if goal is DesiredState.WAIT or self._has_failed:
            self.end(at_once=False)
        elif not context.options.hosts_at:
            self._fail("this launch has no --listen")
        elif self._has_files:
            self._run(Role(parked=self._is_recalled, assignment=self._assignment))
        elif goal is not DesiredState.COPY:
            self._fail("its files are not here")
        elif not self._is_copying and context.now >= self._copy_at:
            self._is_copying, self._copies = True, self._copies + 1
            context.do(CopyShard(self._assignment))

    def end(self, at_once: bool) -> None:
        self._cancel_copy()
        self._process.cancel_restart()
        if at_once:
            self._process.kill()
        self._process.terminate()

    def _run(self, role: Role) -> None:
        process = self._process
        if process.running:
            if role != self._role:
                process.terminate()
        elif role == self._role and process.active:
            process.restart_if_due()
        else:
            self._role, index = role, self._assignment.shard
            self._context.do(SetRole(index, role))
            process.start()
            self._context.do(Say(f"This site {'hands back' if role.parked else 'hosts'} shard {index}."))

    def _fail(self, why: str) -> None:
        self._has_failed = True
        text = f"Warning: this site cannot serve shard {self._assignment.shard}, because {why}."
        self._context.say_once((self._assignment, "failed"), text, "cannot-host")

    def _cancel_copy(self) -> None:
        if self._is_copying:
            self._is_copying = False
            self._context.do(Cancel(CopyShard(self._assignment)))
