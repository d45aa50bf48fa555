"""Leads one shard from the first site to a host and back."""

from __future__ import annotations

import enum

from diloco._base.display import units
from diloco._C_light import ActualState, Assignment, AssignmentReport, DesiredState, LeaseState, ShardLease
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Cancel, CopyLog, FetchShard, GrantLease, Mark, RestoreShard, Role, Say, Unmark
from diloco._launcher.core.process import IN_A_ROW
from diloco._launcher.core.shards import Shards
from diloco._launcher.core.view import QUIET_S, ShardView, Steps, lacking

LEASE_S = 60.0  # A hosted shard ends so long after the answer from which its last lease counts.
LOST_S = 45.0  # A host counts as lost when some site has not reached it for so long.
_RENEW_S = 10.0  # between two leases, and between two copies of the event log
_CLOCK_RATES = 1.02  # The clocks of two machines run at rates that differ by less than this.
_FETCH_AGAIN_S = 10.0
_LAST_SYNCS = 3  # A learner that ends with the run may lack so many, which the others have caused after it.


class Stage(enum.Enum):
    ANNOUNCED = enum.auto()  # until its host, and those of the shards that leave with it, are ready
    LEAVING = enum.auto()  # until the host has copied and started it
    AWAY = enum.auto()
    RECALLED = enum.auto()  # until the host has stopped it, or its lease has expired
    FETCHING = enum.auto()  # until the host's files are here
    RECOVERING = enum.auto()  # until the weights of a learner are stored here
    RESTORING = enum.auto()  # until those of this site's own copy are
    HOMING = enum.auto()  # until it answers here
    OVER = enum.auto()


_DESIRED = {
    Stage.AWAY: DesiredState.SERVE,
    Stage.RECALLED: DesiredState.RETURN,
    Stage.FETCHING: DesiredState.RETURN,
    Stage.RECOVERING: DesiredState.RETURN,
    Stage.RESTORING: DesiredState.RETURN,
}


class AssignedShard:
    """The first site's view of one assignment. From the first lease until the shard is back, its folder is marked."""

    def __init__(self, assignment: Assignment, context: Context, shards: Shards, *, is_left_over: bool = False) -> None:
        self.assignment, self._context, self._shards = assignment, context, shards
        self.site, self.index = assignment.site, assignment.shard
        self.stage = Stage.RECALLED if is_left_over else Stage.ANNOUNCED
        self.fault = ""  # why its host should not get shards for a while
        self.stranded = context.timer()  # runs while neither the host nor a learner can give the weights
        self._address = ""  # of the host, from the mark on
        # An earlier launch may have given a lease just before this one began.
        self._leased_until = context.now + _CLOCK_RATES * LEASE_S if is_left_over else 0.0
        self._counted_from: float | None = None  # the host's time in the answer before the last lease
        self._missed_since: dict[str, float] = {}  # by site or learner that does not reach the host
        self._fetch: FetchShard | None = None
        self._log: CopyLog | None = None
        self._fetch_at = self._log_at = 0.0
        self._recovered: Steps | None = None
        self._failed_fetches = 0
        self._restore: RestoreShard | None = None
        self._restore_at, self.is_restored = 0.0, False

    @property
    def is_marked(self) -> bool:
        return self.stage in _DESIRED

    @property
    def desired(self) -> DesiredState:
        if self.stage is Stage.LEAVING and self._shards.role_of(self.index).parked:
            return DesiredState.COPY
        return _DESIRED.get(self.stage, DesiredState.WAIT)

    @property
    def role(self) -> Role:
        """What the shard's process at the first site must be. Clients stay with a host only while it names that."""
        is_away = self.stage in (Stage.AWAY, Stage.RECALLED, Stage.FETCHING)
        if is_away and self._address and not self.fault:
            return Role(parked=True, assignment=self.assignment, moved_to=self._address)
        return Role(parked=is_away or self.stage in (Stage.LEAVING, Stage.RESTORING))

    @property
    def is_ready(self) -> bool:
        """Whether the host has seen the announcement, and so will copy the shard as soon as it has stopped."""
        return self.stage is Stage.ANNOUNCED and self._is_heard and self.assignment in self._reports

    def send_off(self) -> None:
        self.stage = Stage.LEAVING

    def recall(self, fault: str = "") -> None:
        """Ends the assignment. A shard that has had no lease simply goes on from its files here."""
        back = {Stage.ANNOUNCED: Stage.OVER, Stage.LEAVING: Stage.HOMING, Stage.AWAY: Stage.RECALLED}
        if self.stage not in back:
            return
        if fault and self.stage is not Stage.ANNOUNCED:
            text = f"Warning: {fault}, so this site takes shard {self.index} back."
            self._context.do(Say(text, "shard-taken-back"))
        if self._address and not self._leased_until:
            self._context.do(Unmark(self.assignment))
            self.stage = Stage.LEAVING
        self.stage, self.fault = back[self.stage], fault

    def advance(self) -> None:
        context = self._context
        if self._log in context.seen.results:
            self._log, self._log_at = None, context.now + _RENEW_S
        if self.stage is Stage.LEAVING:
            self._await_host()
        if self.stage in (Stage.ANNOUNCED, Stage.LEAVING, Stage.AWAY) and (fault := self._fault()):
            self.recall(fault)
        match self.stage:
            case Stage.AWAY:
                self._keep_going()
            case Stage.RECALLED:
                self._await_stop()
            case Stage.FETCHING:
                self._await_files()
            case Stage.RECOVERING:
                self._await_weights()
            case Stage.RESTORING:
                self._await_copy()
            case Stage.HOMING if (self._view and not self._view.lease) or self._is_given_up:
                self.stage = Stage.OVER
        if self.stage is not Stage.AWAY:
            self._cancel_log()

    def cancel(self) -> None:
        """Ends the transfers that are under way, because the launch ends."""
        self.recall()
        self._cancel_log()
        self._cancel_fetch()
        if self._restore and self._restore not in self._context.seen.results:
            self._context.do(Cancel(self._restore))
        self._restore = None

    @property
    def _view(self) -> ShardView | None:
        return self._context.answer.shards.get(self.index) if self._context.answer else None

    @property
    def _lease(self) -> LeaseState | None:
        """What the host's process says about its lease, if that process is the one that answers."""
        lease = self._view.lease if self._view else None
        return lease if lease and lease.assignment == self.assignment else None

    @property
    def _is_given_up(self) -> bool:
        """Whether the process that should merge at the first site has no restart left."""
        name = self._context.options.shard_names[self.index]
        return not self._shards.role_of(self.index).parked and name in self._shards.lost

    @property
    def _reports(self) -> dict[Assignment, AssignmentReport]:
        host = self._context.view.hosts.get(self.site)
        return {one.assignment: one for one in host.shards} if host else {}

    @property
    def _report(self) -> AssignmentReport:
        return self._reports.get(self.assignment, AssignmentReport(self.assignment))

    @property
    def _is_heard(self) -> bool:
        return self._context.view.asked_s.get(self.site, LOST_S) < QUIET_S

    @property
    def _is_trusted(self) -> bool:
        return self.site in self._context.seen.hosts

    @property
    def _can_fetch(self) -> bool:
        report = self._report
        is_offered = report.state is ActualState.PARKED and bool(report.address) and self._is_heard and self._is_trusted
        return is_offered and self._context.now >= self._fetch_at

    @property
    def _can_restore(self) -> bool:
        """Whether this site's own copy is as new as the run, and the host is not about to hand the shard back."""
        context, report = self._context, self._report
        copy, newest = context.seen.kept.get(context.view.timeline), {**self._shards.stored, **self._shards.newest}
        is_current = copy and all(steps - copy.get(index, 0) <= _LAST_SYNCS for index, steps in newest.items())
        is_coming = self._is_heard and self._is_trusted and (report.address or report.state is ActualState.WAITING)
        is_due = context.now >= self._restore_at and not context.view.storage_error
        return bool(is_current) and is_due and not (is_coming and self._failed_fetches <= IN_A_ROW)

    def _fault(self) -> str:
        """Returns why the host is of no use, or ""."""
        context, site, view = self._context, self.site, self._view
        if not self._is_trusted:
            return f"{site} may no longer host shards"
        if self._report.state is ActualState.FAILED:
            return f"{site} cannot run the shard, as its launcher explains"
        if view and view.lease and view.storage_error:
            return f"{site} cannot store the shard's weights"
        self._missed_since = {name: self._missed_since.get(name, context.now) for name in self._missed()}
        for name, since in self._missed_since.items():
            if context.now - since >= LOST_S:
                return f"{name or 'this site'} has not reached {site} for {units.duration(LOST_S)}"
        return ""

    def _missed(self) -> set[str]:
        """Returns the sites and learners that reach shard 0 and not the host. This site has the empty name."""
        answer, view = self._context.answer, self._view
        if self.stage is not Stage.AWAY:
            return set() if self._is_heard and self.assignment in self._reports else {""}
        if not (answer and view and self._lease):
            return {""}
        first = answer.shards.get(0, view)
        return {*(first.sites - view.sites) & set(self._context.seen.invited), *first.learners - view.learners}

    def _await_host(self) -> None:
        context, mark = self._context, Mark(self.assignment)
        if result := context.seen.results.get(mark):
            if not context.seen.succeeded(mark):
                self.recall(f"the move cannot be recorded ({result.text})")
                return
            self.stage, self._missed_since = Stage.AWAY, {}
            context.do(Say(f"{self.site} hosts shard {self.index}, at {self._address}."))
        elif self.desired is DesiredState.COPY and self._report.state is ActualState.SERVING and self._report.address:
            self._address = self._report.address
            context.do(mark)

    def _keep_going(self) -> None:
        """Renews the lease, and copies the event log. A host that has restarted may have another port."""
        context, lease = self._context, self._lease
        if self._report.state is ActualState.SERVING:
            self._address = self._report.address or self._address
        if not lease:
            return
        if lease.remaining_s < LEASE_S - _RENEW_S and lease.clock_s != self._counted_from:
            self._leased_until, self._counted_from = context.now + _CLOCK_RATES * LEASE_S, lease.clock_s
            context.do(GrantLease(ShardLease(self.assignment, lease.clock_s + LEASE_S)))
        if not self._log and context.now >= self._log_at:
            self._log = CopyLog(self.assignment, self._address)
            context.do(self._log)

    def _await_stop(self) -> None:
        if self._can_fetch:
            self.stage = Stage.FETCHING
        elif self._report.state is ActualState.PARKED or self._context.now >= self._leased_until:
            self.stage = Stage.RECOVERING

    def _await_files(self) -> None:
        context = self._context
        if self._fetch and (result := context.seen.results.get(self._fetch)):
            has_files, self._fetch = context.seen.succeeded(self._fetch), None
            if has_files:
                self._take_back("is back from")
                return
            text = f"Warning: shard {self.index} could not be copied from {self.site}: {result.text}."
            advice = "A learner's weights can stand in."
            context.say_once((self.assignment, "fetch"), f"{text} {advice}", "shard-taken-back")
            self._failed_fetches += 1
            self._give_up_fetch()
        elif self._fetch:
            if not self._is_trusted or context.view.asked_s.get(self.site, 0.0) >= LOST_S:
                self._give_up_fetch()
        elif not self._can_fetch:
            self._give_up_fetch()
        elif context.view.storage_error:  # The shard could neither be copied nor start on a learner's weights.
            text = f"Error: shard {self.index} cannot come back from {self.site}, which keeps its weights."
            advice = f"It merges nothing, and the launch does not end, until you make room for {context.options.state}."
            context.say_once((self.assignment, "room"), f"{text} {advice}", "no-room-for-weights")
        elif self._shards.role_of(self.index).parked:  # A process that has awaited weights must end first.
            self._fetch = FetchShard(self.assignment, self._report.address)
            context.do(self._fetch)

    def _give_up_fetch(self) -> None:
        self._cancel_fetch()
        self.stage, self._fetch_at = Stage.RECOVERING, self._context.now + _FETCH_AGAIN_S

    def _await_weights(self) -> None:
        """Waits until the shard has stored a learner's weights. Without one, the host or this site's copy has them."""
        context, view = self._context, self._view
        view = view if view and not view.lease and not self._shards.role_of(self.index).parked else None
        has_holder = any(one.connected and one.step for one in context.view.members.values())
        self.stranded.run_while(not (view and (has_holder or view.steps)))
        if view and view.steps:
            self._recovered = self._recovered or view.steps
            if context.seen.stored is not None and not lacking(context.seen.stored, self._recovered):
                self._take_back("is recovered from the learners, without")
        elif not has_holder and (self._can_restore or self._can_fetch):
            self.stage, self._recovered = Stage.RESTORING if self._can_restore else Stage.FETCHING, None
            self.stranded.pause()

    def _await_copy(self) -> None:
        context, shards = self._context, self._shards
        if not self._restore and shards.role_of(self.index).parked:
            self._restore = RestoreShard(self.assignment)
            context.do(self._restore)
        elif self._restore and (result := context.seen.results.get(self._restore)):
            has_weights, self._restore = context.seen.succeeded(self._restore), None
            if has_weights:
                shards.forgo(self.index)
                self.is_restored = True
                self._take_back("is recovered from this site's copy, without")
                return
            text = f"Warning: this site's copy cannot stand in for shard {self.index}: {result.text}."
            context.say_once((self.assignment, "restore"), text, "copy-damaged")
            self.stage, self._restore_at = Stage.RECOVERING, context.now + LOST_S

    def _take_back(self, how: str) -> None:
        self._context.do(Unmark(self.assignment))
        self._context.do(Say(f"Shard {self.index} {how} {self.site}."))
        self.stage = Stage.HOMING
        self.stranded.stop()

    def _cancel_log(self) -> None:
        if self._log:
            self._context.do(Cancel(self._log))
        self._log = None

    def _cancel_fetch(self) -> None:
        if self._fetch:
            self._context.do(Cancel(self._fetch))
        self._fetch = None
