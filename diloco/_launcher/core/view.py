"""What the launcher's decisions need from the state of the syncer's shards."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from diloco._base.run_state import RunState
from diloco._C_light import (
    Confirmation,
    HostReport,
    LearnerState,
    LearnerTotals,
    LeaseState,
    ShardPlacement,
    ShardState,
    SiteStage,
)

Steps = Mapping[int, int]  # the number of outer steps, by fragment
ACTIVE, LEFT, STORING = map(Confirmation, (SiteStage.ACTIVE, SiteStage.LEFT, SiteStage.STORING))
QUIET_S = 12.0  # A site's launcher asks for the state more often than this.
REUSE_S = 16.0  # While nothing happens in a run with hosts, it asks the shards after the first only this often.


def lacking(held: Steps, wanted: Steps) -> int:
    """Returns how many of the wanted outer steps are missing."""
    return sum(max(0, steps - held.get(index, 0)) for index, steps in wanted.items())


def site_of(learner: str) -> str:
    """Returns a learner's site, or "" for the first one."""
    return learner.partition(".")[0] if "." in learner else ""


class ShardView(NamedTuple):
    """What one shard says, as far as the decisions about its host need that."""

    epoch: int
    steps: Steps  # empty until it has the weights of all its fragments
    learners: frozenset[str] = frozenset()  # that are connected, and have work to deliver
    sites: frozenset[str] = frozenset()  # whose launchers have asked it lately
    upload_s: Mapping[str, float] = {}  # by learner, for its updates to this shard in one sync, once that is measured
    storage_error: str = ""
    lease: LeaseState | None = None  # of a hosted shard


class View(NamedTuple):
    members: Mapping[str, LearnerState] = {}
    tokens: int = 0
    budget: int = 0
    quorum: int = 1
    lockstep: bool = False
    max_learners: int = 0
    versions: Mapping[int, tuple[int, int]] = {}  # (0, 0) until a learner has joined this process of the shard
    silent: frozenset[int] = frozenset()  # the shards that have not answered
    trained: frozenset[str] = frozenset()  # the learners that have made a step in any launch
    totals: Mapping[str, LearnerTotals] = {}
    rounds_merged: int = 0
    in_flight: bool = False  # whether delivered work waits for its merge, or is still arriving
    rounds_open: bool = False
    merge_s: float = 0.0  # for one sync, at the slowest shard
    interval_s: float = 0.0  # between two syncs, unless links or merges delay them
    size: int = 0  # of the weights, in bytes
    largest_fragment: int = 0  # in elements
    isotropic: bool = False  # whether the merge is isotropic, and so would gain from a GPU
    outer_optimizer: str = "nesterov"
    paused: bool = False
    storing: bool = False
    storage_error: str = ""
    rounds_wait: bool = False  # whether rounds are waiting for the disk
    uptime_s: float = 0.0
    stopped_early: bool = False  # whether a script has decided so for all learners
    shard_lag: int = 0  # the most of the run's tokens that any shard has not counted
    waiting: str = ""  # It tells a person why nothing is merged.
    # Only a run with --listen has the rest.
    timeline: str = ""  # it changes when the run goes back to a snapshot or begins anew
    awaits_weights: bool = False  # whether the syncer has lost its state, and takes only trained weights
    stopping: bool = False
    final: bool = False
    asked_s: Mapping[str, float] = {}  # by site, the time since its last request
    confirmed: Mapping[str, Confirmation] = {}  # by site, unless it is ACTIVE
    shards: Mapping[int, ShardView] = {}  # those that have answered
    placement: ShardPlacement | None = None
    hosts: Mapping[str, HostReport] = {}  # by site

    @property
    def spent(self) -> bool:
        return 0 < self.budget <= self.tokens

    @property
    def ends_by_budget(self) -> bool:
        """Whether the budget ends the run, and not its scripts."""
        return bool(self.budget) and not self.stopped_early

    @property
    def connected(self) -> list[str]:
        return [name for name, member in self.members.items() if member.connected]

    @property
    def only_downloads(self) -> bool:
        """Whether all work is in the weights, and the connected learners are only waiting to get those."""
        have_work = (one.step and not one.delivered for one in self.members.values() if one.connected)
        return bool(self.connected) and self.has_weights and self.has_model and not (self.in_flight or any(have_work))

    @property
    def link_s(self) -> float:
        """The time that one sync takes on the slowest link that rounds wait for."""
        awaited = (one for one in self.members.values() if one.connected and one.step and not one.lags)
        return max((max(one.upload_s, one.download_s) for one in awaited), default=0.0)

    @property
    def steps(self) -> Steps:
        return {index: steps for index, (epoch, steps) in self.versions.items() if epoch}

    @property
    def has_weights(self) -> bool:
        """Whether every shard has chosen between its stored weights and those of the learners."""
        return not self.silent and 0 < len(self.steps) == len(self.versions)

    @property
    def has_model(self) -> bool:
        """Whether the weights are trained. Until a learner has joined, only the token count shows that."""
        return not self.awaits_weights and (any(self.steps.values()) or (self.tokens > 0 and not self.has_weights))

    @property
    def can_seed(self) -> bool:
        """Whether a new learner would get the run's weights. Otherwise it would train alone from its initial ones."""
        return not (self.silent or self.awaits_weights)

    @property
    def assigned(self) -> set[int]:
        """The shards that have an assignment."""
        return {goal.assignment.shard for goal in self.placement.goals} if self.placement else set()

    @property
    def awaits_hosts(self) -> bool:
        """Whether only shards that are with other sites or on their way are silent. The first site sees to those."""
        return bool(self.silent) and self.silent <= self.assigned

    @property
    def news(self) -> object:
        """A value that changes when something happens in the run, and not with its steps and merges."""
        learners = {(one.incarnation, one.connected, one.delivered, one.step > 0) for one in self.members.values()}
        return learners, self.timeline, self.silent, self.has_weights, self.spent, self.paused, self.final

    def has_trained(self, site: str) -> bool:
        return self.has_model and site in map(site_of, self.trained)

    @property
    def saved(self) -> Confirmation:
        """What a site confirms that has saved these weights."""
        weights = self.timeline, self.versions, self.has_weights or self.tokens
        return Confirmation(SiteStage.SAVED, zlib.crc32(repr(weights).encode()))


def view_of(run: RunState) -> View:
    shards, first = run.shards, run.first
    sites = [(site_of(site.ids), site) for shard in shards for site in shard.sites]
    asked_s = sorted(((site.asked_s, name) for name, site in sites if site.asked_s is not None), reverse=True)
    of_first = first if first.shard == 0 else ShardState()  # A host could forge the reports of its own shard.
    waiting = (answer.state.waiting if answer.state else answer.error for answer in run.answers)
    return View(
        members=run.learners,
        tokens=run.tokens,
        budget=first.budget,
        quorum=first.quorum,
        lockstep=first.lockstep,
        max_learners=first.max_learners,
        versions=run.versions,
        silent=frozenset(index for index, answer in enumerate(run.answers) if not answer.state),
        trained=frozenset(one.id for shard in shards for one in shard.totals if one.tokens),
        totals=run.totals,
        rounds_merged=sum(shard.rounds_merged for shard in shards),
        in_flight=any(shard.in_flight for shard in shards),
        rounds_open=any(shard.rounds_open for shard in shards),
        merge_s=max(shard.merge_s for shard in shards),
        interval_s=max(shard.interval_s for shard in shards),
        size=sum(shard.weight_bytes for shard in shards),
        largest_fragment=max(shard.largest_fragment for shard in shards),
        isotropic=first.isotropic,
        outer_optimizer=first.outer_optimizer,
        paused=all(shard.paused for shard in shards),
        storing=any(shard.storing for shard in shards),
        storage_error=", ".join(dict.fromkeys(shard.storage_error for shard in shards if shard.storage_error)),
        rounds_wait=any(shard.rounds_wait for shard in shards),
        uptime_s=min(shard.uptime_s for shard in shards),
        stopped_early=any(shard.stopped_early for shard in shards),
        shard_lag=run.tokens - min(shard.tokens for shard in shards),
        waiting="; ".join(dict.fromkeys(filter(None, waiting))),
        timeline=first.timeline,
        awaits_weights=any(shard.awaits_weights for shard in shards),
        stopping=any(shard.stopping for shard in shards),
        final=all(shard.is_final for shard in shards),
        asked_s={name: seconds for seconds, name in asked_s},  # The shortest time comes last, and so counts.
        confirmed={name: site.confirmation for name, site in sites if site.confirmation != ACTIVE},
        shards={shard.shard: _shard(shard) for shard in shards if first.timeline and first.shards > 1},
        placement=of_first.placement,
        hosts={site_of(site.ids): site.host for site in of_first.sites if site.host and site_of(site.ids)},
    )


def _shard(state: ShardState) -> ShardView:
    learners = [one for one in state.learners if one.connected and not one.delivered]
    quiet_s, has_weights = QUIET_S + (REUSE_S if state.shard else 0.0), all(one.epoch for one in state.versions)
    return ShardView(
        epoch=state.epoch,
        steps={one.fragment: one.outer_steps for one in state.versions if has_weights},
        learners=frozenset(one.id for one in learners),
        sites=frozenset(site_of(one.ids) for one in state.sites if one.asked_s is not None and one.asked_s < quiet_s),
        upload_s={one.id: one.upload_s for one in learners if one.upload_s},
        storage_error=state.storage_error,
        lease=state.lease,
    )
