"""The shards of a syncer and their disk. Each shard has one fragment, whose weights are its number of outer steps."""

import math

from diloco._launcher.core.events import Silence
from diloco._launcher.core.view import LearnerView, View

from . import rules
from .ledger import merged, samples_in

NO_ANSWER = Silence("no-answer", "nobody answers")


class Shard:
    def __init__(self, syncer, index):
        self.syncer, self.index, self.world = syncer, index, syncer.world
        self.epoch, self.started_at = next(self.world.numbers), self.world.now
        self.merged_at = -math.inf
        self.steps = None  # until a learner has joined
        self.in_flight, self.rounds, self.gathered = [], 0, 0
        self.paused = self.final = self.stopping = self.terminated = False
        self.members, self.heard_at, self.asked_at, self.confirmed = {}, {}, {}, {}

    @property
    def unstored(self):
        return self.steps is not None and self.steps != self.syncer.stored.get(self.index)

    @property
    def awaits_weights(self):
        return self.syncer.awaits_weights and self.steps is None and self.index not in self.syncer.stored

    def store(self):
        if self.unstored and not self.world.has("full disk"):
            self.syncer.stored[self.index] = self.steps

    def tick(self, learners):
        if not self.world.has("slow disk"):
            self.store()
        ledger, here = self.world.ledger, {one.name for one in learners}
        for name, member in self.members.items():
            if member.connected and name not in here:
                self.members[name] = member._replace(connected=False)
        self.gathered = self.gathered + 1 if learners else 0
        if self.steps is None and self.gathered > 1:
            steps = max(held.get(self.index, 0) for held in [self.syncer.stored, *(one.held for one in learners)])
            if steps or not self.awaits_weights or any(any(one.held.values()) for one in learners):
                self.steps = steps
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
                one.sent[self.index], one.held[self.index] = one.step, self.steps
            is_merged = bool(before and before.step and self.rounds)
            self.members[one.name] = LearnerView(
                one.incarnation,
                one.step,
                True,
                one.stage == "leaving",
                is_merged,
                step_s=self.world.plan.step_s * (one.step > 1),
                outer_steps=sum(one.held.values()),
            )
            self.heard_at[one.name] = self.world.now


class Syncer:
    def __init__(self, world, count):
        self.world, self.count = world, count
        self.shards = {}  # those that run
        self.stored, self.rescued = {}, {}
        self.budget, self.timeline, self.trained = 0, "", frozenset()
        self.awaits_weights, self.merge_s = False, 0
        self.view = None  # what the shards that are awake would answer

    @property
    def awake(self):
        return [one for index, one in sorted(self.shards.items()) if not self.world.has(("frozen", index))]

    @property
    def weights(self):
        return self.stored | {index: one.steps for index, one in self.shards.items() if one.steps is not None}

    @property
    def stored_tokens(self):
        return max(map(len, map(samples_in, self.stored.values())), default=0)

    def samples_of(self, index):
        """Returns those that are merged or under way in that fragment."""
        return [*samples_in(self.weights.get(index)), *(self.shards[index].in_flight if index in self.shards else ())]

    def tick(self, learners):
        shards = self.awake
        for shard in shards:
            shard.tick(learners)
        self.trained |= {one.name for one in learners if one.sent and one.step}
        self.view = self._view(shards) if shards else None

    def ask(self, site):
        for shard in self.awake if site else ():
            shard.asked_at[site] = self.world.now
        return self.view or NO_ANSWER

    def obey(self, site, order, shards):
        for shard in shards:
            shard.paused |= order.verb in ("pause", "finalise")
            shard.final |= order.verb == "finalise"
            shard.stopping |= order.verb == "stop"
            if order.verb == "confirm":
                shard.confirmed[site] = order.subject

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
            confirmed=confirmed,
        )
