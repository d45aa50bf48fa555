"""The shards of a syncer and their disk. Each shard has one fragment, whose weights are its number of outer steps."""

import math
from collections import defaultdict

from diloco._C_light import LearnerState, LeaseState, Order
from diloco._launcher.core.events import Silence
from diloco._launcher.core.view import ACTIVE, QUIET_S, ShardView, View

from . import rules
from .ledger import merged, samples_in

NO_ANSWER = Silence("no-answer", "nobody answers")


class Shard:
    def __init__(self, syncer, index):
        self.syncer, self.index, self.world = syncer, index, syncer.world
        self.epoch, self.started_at = next(self.world.numbers), self.world.now
        self.merged_at = -math.inf
        self.steps = self.began_with = None  # until a learner has joined
        self.in_flight, self.rounds, self.gathered = [], 0, 0
        self.paused = self.final = self.stopping = self.terminated = False
        self.members, self.heard_at, self.asked_at, self.confirmed = {}, {}, {}, {}
        self.hosts, self.placement, self.assignment, self.leased_until = {}, None, None, None
        self.is_outdated = index in syncer.marked

    @property
    def on_disk(self):
        return None if self.is_outdated else self.syncer.stored.get(self.index)

    @property
    def unstored(self):
        return self.steps is not None and self.steps != self.on_disk

    @property
    def awaits_weights(self):
        return (self.syncer.awaits_weights or self.is_outdated) and self.steps is None and self.on_disk is None

    def store(self):
        if self.unstored and not self.world.has("full disk"):
            self.syncer.stored[self.index], self.is_outdated = self.steps, False
            self.syncer.renewed.add(self.syncer.marked.get(self.index))

    def stop(self):
        """A shard that moves ends its rounds, and its learners send the rest again."""
        if self.world.plan.hosts and self.in_flight and not self.paused:
            self.in_flight, self.steps = [], merged(self.steps, self.in_flight)
        self.store()

    def tick(self, learners):
        if not self.world.has("slow disk"):
            self.store()
        ledger, here = self.world.ledger, {one.name for one in learners}
        for name, member in self.members.items():
            if member.connected and name not in here:
                self.members[name] = member._replace(connected=False)
        self.gathered = self.gathered + 1 if learners else 0
        if self.steps is None and self.gathered > 1:
            steps = max([self.on_disk or 0, *(one.held.get(self.index, 0) for one in learners)])
            if self.is_outdated and steps:  # The host has taken the rest with it.
                ledger.destroyed.update(self.syncer.received[self.index] - {*samples_in(steps), *ledger.destroyed})
            is_held = not self.is_outdated and any(any(one.held.values()) for one in learners)
            if steps or not self.awaits_weights or is_held:
                self.steps = self.began_with = steps
                rules.a_lost_run_does_not_begin_anew(self.world, learners)
        if self.in_flight and not self.paused and self.world.now >= self.merged_at + self.syncer.merge_s:
            self.in_flight, self.steps, self.rounds = [], merged(self.steps, self.in_flight), self.rounds + 1
            self.world.progress_at = self.world.merged_at = self.merged_at = self.world.now
        for one in learners:
            before = self.members.get(one.name)
            before = before if before and before.incarnation == one.incarnation else None
            if self.steps is not None:
                self.in_flight += (new := one.samples[one.sent.get(self.index, 0) :])
                (ledger.destroyed if self.paused else ledger.delivered).update(new)  # A late learner is told so.
                self.syncer.received[self.index].update(new)
                one.sent[self.index], one.held[self.index] = one.step, self.steps
            is_merged = bool(before and before.step and self.rounds)
            self.members[one.name] = LearnerState(
                one.incarnation,
                one.step,
                True,
                one.stage == "leaving",
                is_merged,
                step_s=self.world.plan.step_s * (one.step > 1),
                outer_steps=tuple(one.held.values()),
            )
            self.heard_at[one.name] = self.world.now


class Syncer:
    def __init__(self, world, count):
        self.world, self.count = world, count
        self.shards, self.parked = {}, {}  # the first site's processes that merge, and the roles of the others
        self.marked, self.renewed = {}, set()  # assignments by shard, and those whose weights the first site has stored
        self.leased = set()  # assignments
        self.received = defaultdict(set)  # samples by shard
        self.stored, self.rescued, self.last_copy = {}, {}, {}
        self.budget, self.timeline, self.trained = 0, "", frozenset()
        self.awaits_weights, self.merge_s = False, 0
        self.view = None  # what the shards that are awake would answer

    @property
    def hosted_shards(self):
        return [hosted for site in self.world.sites for hosted in site.hosting.hosted_shards.values()]

    def host_of(self, index):
        """Returns the process to which the first site sends the clients of a shard, if they get there."""
        role = self.parked.get(index)
        found = (one for one in self.hosted_shards if one.address == role.moved_to) if role and role.moved_to else ()
        return next((one for one in found if not (one.is_parked or one.site.cut)), None)

    @property
    def awake(self):
        shards = (self.shards.get(index) or self.host_of(index) for index in range(self.count))
        return [one for one in shards if one and not self.world.has(("frozen", one.index))]

    def reached_by(self, site):
        return [one for one in self.awake if not (site.is_blind and one.assignment and one.site is not site)]

    @property
    def merging(self):
        hosted = {
            one.index: one
            for one in self.hosted_shards
            if self.marked.get(one.index) == one.assignment and not one.is_parked
        }
        return hosted | self.shards

    def _newest_copy(self, assignment):
        held = [one.held.get(assignment.shard, 0) for site in self.world.sites for one in site.learners.values()]
        return max(
            [
                self.stored.get(assignment.shard, 0),
                *held,
                *(site.hosting.files.get(assignment, 0) for site in self.world.sites),
            ]
        )

    @property
    def weights(self):
        away = {
            index: self._newest_copy(assignment)
            for index, assignment in self.marked.items()
            if assignment not in self.renewed
        }
        return self.stored | away | {at: one.steps for at, one in self.merging.items() if one.steps is not None}

    @property
    def stored_tokens(self):
        return max(map(len, map(samples_in, self.stored.values())), default=0)

    def samples_of(self, index):
        """Returns those that are merged or under way in that fragment."""
        return [*samples_in(self.weights.get(index)), *(self.merging[index].in_flight if index in self.merging else ())]

    def tick(self, learners):
        shards = self.awake
        for shard in shards:
            shard.tick(
                [one for one in learners if shard in self.reached_by(one.site)] if shard.assignment else learners
            )
        for hosted in self.hosted_shards:
            if hosted not in shards and not self.world.has(("frozen", hosted.index)):
                hosted.tick([])
        self.trained |= {one.name for one in learners if one.sent and one.step}
        self.view = self._view(shards) if shards else None

    def view_at(self, site):
        if not (site.is_blind and self.view):
            return self.view
        return self._view(shards) if (shards := self.reached_by(site)) else None

    def ask(self, site):
        for shard in self.reached_by(site) if site.joins else ():
            shard.asked_at[site.name] = self.world.now
        return self.view_at(site) or NO_ANSWER

    def obey(self, order, shards):
        going_on = {sample for one in self.world.connected if one.stage == "training" for sample in one.samples}
        for shard in shards:
            if order is Order.PAUSE:  # The last rounds cannot wait for a learner that keeps training.
                self.world.ledger.destroyed.update(going_on.intersection(shard.in_flight))
            shard.paused |= order in (Order.PAUSE, Order.FINALISE)
            shard.final |= order is Order.FINALISE
            shard.stopping |= order is Order.STOP

    def keep(self, site, message, shards):
        for shard in shards:
            if message.confirmation:
                shard.confirmed[site] = message.confirmation
            elif shard.index == 0 and message.host:
                shard.hosts[site] = message.host
            elif shard.index == 0:
                shard.placement = message.placement

    def _about_hosts(self, shards):
        now = self.world.now
        views = {}
        for one in shards:
            learners = frozenset(
                name for name, member in one.members.items() if member.connected and not member.delivered
            )
            views[one.index] = ShardView(
                one.epoch,
                {} if one.steps is None else {one.index: one.steps},
                learners,
                frozenset(site for site, at in one.asked_at.items() if now - at < QUIET_S),
                {name: 1.0 for name in learners if one.members[name].merged},
                storage_error=one.storage_error if one.assignment else "",
                lease=one.assignment and LeaseState(one.assignment, now, (one.leased_until or now) - now),
            )
        return {"shards": views, "placement": shards[0].placement, "hosts": dict(shards[0].hosts)}

    def _view(self, shards):
        now, members, asked, confirmed = self.world.now, {}, {}, {}
        for shard in shards:
            for name, one in shard.members.items():
                members[name] = one if one.connected else one._replace(silent_s=now - shard.heard_at[name])
            asked |= {site: now - at for site, at in shard.asked_at.items()}
            confirmed |= shard.confirmed
        storing = any(one.unstored for one in shards)
        return View(
            members=members,
            tokens=max(len(self.samples_of(one.index)) for one in shards),
            budget=self.budget,
            max_learners=64,
            versions={one.index: (0, 0) if one.steps is None else (one.epoch, one.steps) for one in shards},
            silent=frozenset(range(self.count)) - {one.index for one in shards},
            trained=self.trained,
            rounds_merged=sum(one.rounds for one in shards),
            in_flight=any(one.in_flight for one in shards),
            merge_s=self.merge_s,
            paused=all(one.paused for one in shards),
            storing=storing,
            storage_error="no space left" if storing and self.world.has("full disk") else "",
            uptime_s=now - max(one.started_at for one in shards),
            timeline=self.timeline,
            awaits_weights=any(one.awaits_weights for one in shards),
            stopping=any(one.stopping for one in shards),
            final=all(one.final for one in shards),
            asked_s=asked,
            confirmed={site: one for site, one in confirmed.items() if one != ACTIVE},
            **(self._about_hosts(shards) if self.world.plan.hosts else {}),
        )
