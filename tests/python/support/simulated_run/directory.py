"""The first site's directory, and the actions that prepare it. The choice of a timeline is the real one."""

from diloco._launcher.core.events import Role
from diloco._launcher.core.timeline import choose_timeline, taken_over

from . import rules
from .ledger import samples_in
from .syncer import Shard


class Directory:
    def __init__(self, world):
        self.world, self.syncer = world, world.syncer
        self.timeline = self.remembered = ""  # in the state, and beside the keys
        self.snapshot = dict.fromkeys(range(world.plan.shards), 1)
        self.went_back = self.has_lost_merges = False
        self.was_lost = False  # until the weights are back, or a person has given them up

    def lose(self):
        """Only the keys are left."""
        syncer, first = self.syncer, self.world.first
        for weights in (syncer.rescued or syncer.weights).values():
            self.world.ledger.destroyed.update(samples_in(weights))
        self.world.ledger.saved_tokens = 0
        self.was_lost = bool(self.remembered and self.world.invited)
        syncer.stored, syncer.rescued, self.timeline, self.went_back = {}, {}, "", False
        syncer.marked, syncer.last_copy = {}, {}
        first.model, first.folder, first.served, self.world.goes_back = None, None, (), False
        self.forget(timeline=False)

    def take_over(self, copy):
        syncer = self.syncer
        syncer.stored, self.was_lost = dict(copy.weights), False
        self.world.ledger.go_back_to(syncer.stored)
        self.has_lost_merges = False
        self.timeline = taken_over(str(next(self.world.numbers)), copy.timeline)

    def go_back(self):
        syncer, first = self.syncer, self.world.first
        syncer.stored, syncer.rescued, syncer.marked, syncer.last_copy = dict(self.snapshot), {}, {}, {}
        self.world.ledger.go_back_to(syncer.stored)
        first.model = first.folder = None
        self.timeline, self.went_back, self.world.goes_back, self.was_lost = "", True, False, False

    def restore_rescued(self):
        syncer = self.syncer
        syncer.stored = max(syncer.rescued, syncer.stored, key=lambda steps: sum(steps.values()))
        syncer.rescued = {}

    def open(self):
        world, syncer = self.world, self.syncer
        rules.the_shards_start_on_the_wanted_state(world.first)
        world.ledger.delivered = set()
        world.first.served = world.first.served if world.first.model else ()
        syncer.budget, syncer.timeline, syncer.awaits_weights = world.budget, self.timeline, False
        if not self.timeline:
            facts = {"went_back": self.went_back, "has_state": bool(syncer.stored), "has_invited": bool(world.invited)}
            chosen = choose_timeline(self.remembered, str(next(world.numbers)), world.now, **facts)
            syncer.timeline, syncer.awaits_weights = chosen
        if not syncer.awaits_weights:
            self.timeline = self.remembered = syncer.timeline
        syncer.parked = dict.fromkeys(syncer.marked, Role(parked=True))
        syncer.shards = {index: Shard(syncer, index) for index in range(syncer.count) if index not in syncer.marked}

    def forget(self, timeline):
        syncer, first = self.syncer, self.world.first
        if not (syncer.rescued or any(syncer.stored.values())):
            syncer.stored, syncer.trained = {}, frozenset()
            self.has_lost_merges |= self.world.merged_at > 0
            first.reports, first.has_finished = {}, {}
            if timeline and not syncer.awaits_weights:
                self.timeline = self.remembered = ""
