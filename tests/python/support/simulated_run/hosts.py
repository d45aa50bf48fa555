"""The processes, files and transfers of shards that move between sites. It stands in for that part of a shell."""

from diloco._launcher.core import events
from diloco._launcher.core.events import Ending, Outcome, Role

from . import rules
from .ledger import samples_in
from .syncer import Shard

DONE, FAILED = Ending(Outcome.FINISHED), Ending(Outcome.FAILED, "no answer")


class HostedShard(Shard):
    """The process of a shard at a host."""

    def __init__(self, site, role):
        super().__init__(site.syncer, role.assignment.shard)
        self.site, self.assignment, self.is_parked, self.timeline = (
            site,
            role.assignment,
            role.parked,
            site.syncer.timeline,
        )
        self.address, self.leased_until = f"{site.name}:{self.epoch % 65536}", None
        self.is_outdated = False

    @property
    def on_disk(self):
        return self.site.hosting.files.get(self.assignment)

    @property
    def awaits_weights(self):
        return False

    @property
    def may_merge(self):
        return self.leased_until is not None and self.world.now < self.leased_until

    @property
    def storage_error(self):
        return "no space left" * (self.unstored and self.world.has(("full disk", self.site.name)))

    def store(self, at_exit=False):
        """At its exit, a shard whose disk is full stores its weights on another."""
        if self.unstored and (at_exit or not self.storage_error):
            self.site.hosting.files[self.assignment] = self.steps

    def stop(self):
        super().stop()
        self.store(at_exit=True)

    def tick(self, learners):
        if self.may_merge:
            rules.a_shard_merges_at_one_site(self)
            super().tick(learners)


class Hosting:
    def __init__(self, site):
        self.site, self.world, self.syncer = site, site.world, site.syncer
        self.files, self.roles, self.hosted_shards = {}, {}, {}  # by assignment, and the other two by process

    @property
    def listening(self):
        return {name: hosted.address for name, hosted in self.hosted_shards.items()}

    def tick(self):
        for name, hosted in list(self.hosted_shards.items()):
            if hosted.terminated:
                hosted.stop()
                self.site.end(name, Outcome.FINISHED)
            elif hosted.leased_until is not None and not hosted.may_merge:
                hosted.store(at_exit=True)
                self.site.end(name, Outcome.FAILED)
        for index, role in list(self.syncer.parked.items()) if not self.site.joins else ():
            if role is None:  # It was told to end.
                self.site.end(self.site.options.shard_names[index], Outcome.FINISHED)

    def start(self, name):
        """Starts a shard's process, unless that is one which merges at the first site."""
        role, index = self.roles.get(name, Role()), self.site.options.shard_names.index(name)
        assert name not in self.hosted_shards and (self.site.joins or index not in self.syncer.parked)
        if self.site.joins:
            self.hosted_shards[name] = HostedShard(self.site, role)
        elif role.parked:
            self.syncer.parked[index] = role
        return self.site.joins or role.parked

    def terminate(self, name):
        index = self.site.options.shard_names.index(name)
        if hosted := self.hosted_shards.get(name):
            hosted.terminated = True
        elif not self.site.joins and index in self.syncer.parked:
            self.syncer.parked[index] = None

    def carry_out(self, action):
        world, syncer, site = self.world, self.syncer, self.site
        match action:
            case events.SetRole(shard, role):
                self.roles[site.options.shard_names[shard]] = role
            case events.Mark(assignment):
                if world.has("full disk"):
                    return FAILED
                syncer.marked[assignment.shard] = assignment
                return DONE
            case events.Unmark(assignment):
                rules.a_mark_stays_until_the_weights_are_back(syncer, assignment)
                syncer.marked.pop(assignment.shard, None)
                return DONE
            case events.GrantLease((assignment, until)):
                hosted = syncer.host_of(assignment.shard)
                if hosted and hosted.assignment == assignment and not world.loses(("orders", site.name)):
                    hosted.leased_until = until
                    syncer.leased.add(assignment)
            case events.ExportCopy():
                site.outdated_model = dict(syncer.last_copy)
            case events.CopyLog() | events.FetchShard() | events.CopyShard() | events.RestoreShard():
                assert action not in site.pending
                site.pending[action] = world.now + (1 if isinstance(action, events.CopyLog) else world.plan.copy_s)
            case events.DropShard(assignment):
                rules.the_newest_files_are_kept(syncer, assignment)
                self.files.pop(assignment, None)
        return None

    def complete(self, action):
        syncer, index = self.syncer, action.assignment.shard
        if isinstance(action, events.CopyShard):
            if self.site.cut or not syncer.parked.get(index) or index not in syncer.stored:
                return FAILED
            rules.outdated_files_are_not_copied(syncer, index)
            self.files[action.assignment] = syncer.stored[index]
        elif isinstance(action, events.FetchShard):
            hosted = next((one for one in syncer.hosted_shards if one.address == action.address), None)
            if not (hosted and hosted.is_parked and hosted.on_disk is not None) or hosted.site.cut:
                return FAILED
            if self.world.has("full disk"):
                return FAILED
            assert index not in syncer.shards
            syncer.stored[index] = hosted.on_disk
            syncer.renewed.add(action.assignment)
        elif isinstance(action, events.RestoreShard):
            if self.world.has("full disk") or index not in syncer.last_copy:
                return FAILED
            assert index not in syncer.shards
            rules.a_copy_stands_in_only_for_the_last_syncs(self.site, index)
            syncer.stored[index] = self.site.answered[index] = kept = syncer.last_copy[index]
            syncer.renewed.add(action.assignment)
            destroyed = self.world.ledger.destroyed
            destroyed.update(syncer.received[index] - {*samples_in(kept), *destroyed})
        return DONE
