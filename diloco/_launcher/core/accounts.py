"""Accounts for the time of every learner in a launch, and measures what its sites have gained together."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from diloco._C_light import LearnerState, LearnerTotals
from diloco._launcher.core.context import Context
from diloco._launcher.core.view import QUIET_S, View, site_of

_LATEST_REPORT_S = 10.0  # Seconds that a learner reports later than this are from before the launch.


class Account(NamedTuple):
    """One learner's seconds and tokens."""

    training: float = 0.0
    starting: float = 0.0
    downloading: float = 0.0
    evaluating: float = 0.0
    absent: float = 0.0
    trained_tokens: float = 0
    merged_tokens: float = 0

    def since(self, earlier: Account) -> Account:
        return Account(*(now - then for now, then in zip(self, earlier, strict=True)))


class TimeUse(NamedTuple):
    """The seconds of a site, as the mean of its learners. They add up to the time that was accounted for."""

    merged: float
    starting: float
    downloading: float
    evaluating: float
    dropped: float
    absent: float

    @classmethod
    def of(cls, accounts: Collection[Account]) -> TimeUse:
        """Divides each learner's training as its tokens were divided."""
        rows = []
        for one in accounts:
            merged = one.training * min(1.0, max(0.0, one.merged_tokens / max(1, one.trained_tokens)))
            rows.append((merged, one.starting, one.downloading, one.evaluating, one.training - merged, one.absent))
        return cls(*(sum(column) / len(rows) for column in zip(*rows, strict=True)))

    @property
    def shares(self) -> dict[str, float]:
        return {use: seconds / (sum(self) or 1.0) for use, seconds in self._asdict().items()}

    @property
    def largest_loss(self) -> str:
        """Names the use that has taken most time from merged training."""
        return max(self._fields[1:], key=self.shares.__getitem__)


class SiteGain(NamedTuple):
    learners: int
    tokens: int  # that were merged
    time: TimeUse


class Gain(NamedTuple):
    """What a launch has measured from its start to the end of training. With one site, `sites` has its learners."""

    seconds: float
    sites: Mapping[str, SiteGain]
    has_sites: bool
    baseline: str  # the first of `sites`, or else the one that has trained most
    alone_s: float  # that it would have needed for all merged tokens, at its pace in this launch; 0 if it had none

    @property
    def tokens(self) -> int:
        return sum(site.tokens for site in self.sites.values())

    @property
    def speed_up(self) -> float | None:
        return self.alone_s / self.seconds if self.alone_s and len(self.sites) > 1 else None


class _Learner:
    """Books the time of one learner id. It counts as absent until a connection shows what it has done meanwhile."""

    def __init__(self, absent_s: float, launched_s: float, last: LearnerState) -> None:
        self.seconds = dict.fromkeys(Account._fields[:5], 0.0) | {"absent": absent_s}
        self.before: LearnerTotals | None = None  # its first step in this launch
        self._last = last
        self._gap_s, self._launched_s = absent_s, launched_s  # without a connection, and of that with a launcher
        self._unbooked = {"downloading": 0.0, "evaluating": 0.0}  # Heartbeats bring these a little later.

    def book(self, seconds: float, member: LearnerState | None, *, is_launched: bool) -> None:
        if not (member and member.connected):
            self.seconds["absent"] += seconds
            self._gap_s += seconds
            self._launched_s += seconds * is_launched
            return
        last = self._last if self._last.incarnation == member.incarnation else LearnerState()
        if not (last.incarnation and last.step):
            self._close_gap("starting", self._launched_s)
        else:  # It may have trained on without its syncer.
            self._close_gap("training", self._gap_s if member.step > last.step else 0.0)
        downloading_s = max(member.downloading_s, last.downloading_s)  # A restarted syncer knows neither at first.
        evaluating_s = max(member.evaluating_s, last.evaluating_s)
        reported = {"downloading": downloading_s - last.downloading_s, "evaluating": evaluating_s - last.evaluating_s}
        self._last = member._replace(downloading_s=downloading_s, evaluating_s=evaluating_s)
        for use, more in reported.items():
            unbooked = min(self._unbooked[use] + more, seconds + _LATEST_REPORT_S)
            booked = min(unbooked, seconds)
            self.seconds[use] += booked
            self._unbooked[use], seconds = unbooked - booked, seconds - booked
        self.seconds[_use_of(member)] += seconds

    def _close_gap(self, use: str, seconds: float) -> None:
        self.seconds[use] += seconds
        self.seconds["absent"] -= seconds
        self._gap_s = self._launched_s = 0.0


def _use_of(member: LearnerState) -> str:
    if member.delivered:  # It waits for the weights with its last work.
        return "downloading"
    if not member.step:
        return "starting"
    return "absent" if member.stalled and member.step > 1 else "training"  # Only the second step shows its pace.


class Accounts:
    """Follows the typed state from the launch's start. Each site's launcher has its own, of the whole run."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._learners: dict[str, _Learner] = {}
        self._launched_s: dict[str, float] = {}  # by site, for how long its launcher has run
        self._until = 0.0
        self._view: View | None = None

    def is_launched(self, site: str) -> bool:
        context = self._context
        return site == context.options.site or context.view.asked_s.get(site, QUIET_S) < QUIET_S

    def observe(self, *, trains: bool) -> None:
        """Books the time since the last observation while the run `trains`. Later it only follows the tokens."""
        view, before = self._context.answer, self._view
        self._view = view or before
        if not trains:
            return
        members, seconds = view.members if view else {}, self._context.now - self._until
        for name, member in members.items():
            if member.connected and name not in self._learners:
                last = LearnerState() if before else member  # It is older than this launch.
                self._learners[name] = _Learner(self._until, self._launched_s.get(site_of(name), 0.0), last)
        for name, learner in self._learners.items():
            learner.book(seconds, members.get(name), is_launched=self.is_launched(site_of(name)))
            if view and name in members and members[name].step and members[name].connected and not learner.before:
                learner.before = (before or view).totals.get(name, LearnerTotals(name))
        for site in filter(self.is_launched, {self._context.options.site, *self._context.view.asked_s}):
            self._launched_s[site] = self._launched_s.get(site, 0.0) + seconds
        self._until = self._context.now

    def by_learner(self, *, with_under_way: bool = False) -> dict[str, Account]:
        accounts = {}
        for name, learner in self._learners.items():
            accounts[name] = Account(**learner.seconds)
            if self._view and (before := learner.before) and (now := self._view.totals.get(name)):
                merged = (now.counted_tokens if with_under_way else now.merged_tokens) - before.counted_tokens
                trained = now.tokens - before.tokens
                accounts[name] = accounts[name]._replace(trained_tokens=max(0, trained), merged_tokens=max(0, merged))
        return accounts

    def gain(self) -> Gain | None:
        """Returns None if nobody has trained. A run that goes on without this site will merge what is under way."""
        options, groups = self._context.options, dict[str, list[Account]]()
        accounts = self.by_learner(with_under_way=bool(options.join) and not self._context.view.final)
        has_sites = len(set(map(site_of, accounts))) > 1
        for name in sorted(accounts, key=lambda name: (site_of(name) != options.site, site_of(name), len(name), name)):
            groups.setdefault(site_of(name) if has_sites else name, []).append(accounts[name])
        trained = {name: sum(one.trained_tokens for one in group) for name, group in groups.items()}
        if not (self._until and any(trained.values())):
            return None
        sites = {
            name: SiteGain(len(group), round(sum(one.merged_tokens for one in group)), TimeUse.of(group))
            for name, group in groups.items()
        }
        first = ("" if options.join else options.site) if has_sites else next(iter(groups))
        baseline = first if trained.get(first) else max(trained, key=trained.__getitem__)
        pace = sum(one.trained_tokens / (one.training + one.evaluating) for one in groups[baseline] if one.training)
        alone_s = pace and sites[baseline].time.starting + sum(one.tokens for one in sites.values()) / pace
        return Gain(self._until, sites, has_sites, baseline, alone_s)
