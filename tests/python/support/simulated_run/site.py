"""A site: its directory, its processes, and the shell around the launcher's machine."""

import math
import signal
from collections import Counter
from typing import NamedTuple

from diloco._C_light import Order, ShardConfig
from diloco._launcher.core import events
from diloco._launcher.core.contact import TAKE_OVER
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import FETCH, Ending, FoundOnDisk, Observation, Outcome, Silence
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.timeline import TimelineGuard
from diloco._launcher.core.view import site_of
from diloco._launcher.options import LaunchOptions

from . import rules
from .hosts import Hosting
from .learner import Learner
from .ledger import samples_in
from .syncer import NO_ANSWER, Shard

DONE, FAILED = Ending(Outcome.FINISHED), Ending(Outcome.FAILED, "no space left")
REFUSED, OTHER_HISTORY = Ending(Outcome.REFUSED, "no space left"), Silence("other-history", TAKE_OVER)
NOT_REPLACED = (Outcome.FINISHED, Outcome.STOPPED, Outcome.LOST_THE_RUN)  # by the Job of a pod that ends so
LIMITS = {"stop_s": 20, "hang_s": 40, "alone_s": 600, "snapshot_every_s": 5}


class Copy(NamedTuple):
    timeline: str
    weights: dict


class Site:
    def __init__(self, world, name):
        self.world, self.syncer, self.in_pod = world, world.syncer, world.plan.pods
        self.take_role(name, joins=bool(name))
        self.hosting = Hosting(self)
        self.machine = self.exit = self.model = self.folder = self.fetch = self.copy = None
        self.new_model, self.was_first, self.lineage = None, False, TimelineGuard()
        self.pending = {}  # by action, when its result comes
        self.learners, self.ended, self.signals, self.served = {}, {}, [], ()
        self.reports, self.has_finished = {}, {}  # the files, and the truth
        self.unfinished_script, self.owner = False, events.Owner()
        self.wanted = False  # whether somebody has given its command
        self.stop_asked, self.pods, self.fetched_at = False, set(), 0.0
        self.killed_at, self.owed = None, set()  # the end of a preemption's grace, and the site's samples until then

    def take_role(self, name, joins):
        plan, self.name, self.joins = self.world.plan, name, joins
        role = {"join": "a:1"} if joins else {"listen": "a:1" if plan.sites else ""}
        role["trainer"] = plan.trainer
        if joins and name in ["lyon", "oslo", "paris"][: plan.hosts]:
            role["hosts_at"] = ["a:1"] * (plan.shards - 1)
        count = 1 if joins else plan.learners
        self.options = LaunchOptions(
            [], "run", count, 2, plan.shards, 0, plan.max_restarts, site=name, patient=plan.patient, **LIMITS, **role
        )

    @property
    def cut(self):
        return self.joins and self.world.has(("cut", self.name))

    @property
    def is_blind(self):
        """Whether it reaches only the first site."""
        return self.world.has(("blind", self.name))

    @property
    def shard_processes(self):
        of_first = [] if self.joins else [*self.syncer.shards, *self.syncer.parked]
        return [*self.hosting.hosted_shards, *(self.options.shard_names[index] for index in of_first)]

    @property
    def idle(self):
        return not (self.machine or (self.learners and not self.in_pod) or self.shard_processes)

    def launch(self):
        self.killed_at = None
        self.machine, self.exit, self.wanted, self.began = (
            Machine(self.options, self.in_pod),
            None,
            False,
            self.world.now,
        )
        self.ended, self.results, self.signals, self.stop_asked, self.started = {}, {}, [], False, set()
        self.had_trained, self.answered, self.final = any(self.syncer.stored.values()), {}, None
        self.heard_of, self.new_model, self.lineage = set(), None, TimelineGuard()
        self.kept = {self.copy.timeline: self.copy.weights} if self.copy and self.joins else {}
        goes_back = self.world.goes_back and self.had_trained
        self.found = FoundOnDisk(
            self.was_first, bool(self.copy), bool(self.syncer.rescued), goes_back, self.unfinished_script, self.owner
        )
        self.done, self.shard_deaths, self.unreachable_s = set(), Counter(), Counter()
        self.hosting.roles, self.heard_at = {}, self.world.now  # by all shards, or at the first SIGTERM
        self.has_given_up, self.outdated_model = False, None
        self.longest_cut_s = Counter()  # of those that last beyond the training
        self.pods = set(self.options.names if self.in_pod else ())
        self.world.progress_at = self.world.now

    def crash(self):
        """The kernel signals the launcher's children."""
        self.machine, self.fetch, self.served, self.pending = None, None, (), {}
        for learner in () if self.in_pod else self.learners.values():
            learner.terminate()
        for shard in () if self.joins else self.syncer.shards.values():
            shard.terminated = True
        for name in self.shard_processes:
            self.hosting.terminate(name)

    def delete_pods(self):
        self.world.ledger.destroyed.update(sample for one in self.learners.values() for sample in one.undelivered)
        self.learners = {}

    def _lost_with(self, name, how):
        """Returns the samples that end with a process. A launcher that is left in peace must lose none with a shard."""
        if name in self.learners:
            return self.learners[name].undelivered
        if name == FETCH:
            return []
        index = self.options.shard_names.index(name)
        shard = self.hosting.hosted_shards.get(name) if self.joins else self.syncer.shards.get(index)
        is_in_peace = how is Outcome.FINISHED and self.machine and not (self.signals or self.machine.failures)
        if not shard or shard.steps is None or (is_in_peace and not (self.world.plan.hosts and shard.unstored)):
            return []
        return [*samples_in(shard.steps), *shard.in_flight][len(samples_in(shard.on_disk)) :]

    def end(self, name, how):
        self.world.note(self, name, how)
        self.world.ledger.destroyed.update(self._lost_with(name, how))
        if self.hosting.hosted_shards.pop(name, None):
            self.syncer.view = None
        elif name in self.options.shard_names:
            index = self.options.shard_names.index(name)
            del (self.syncer.shards if index in self.syncer.shards else self.syncer.parked)[index]
            self.syncer.view = None
            self.shard_deaths[name] += how is not Outcome.FINISHED
        elif name == FETCH:
            self.fetch = None
        elif self.learners.pop(name).ranks.finished or how in NOT_REPLACED:
            self.pods.discard(name)
        if not (self.in_pod and name in self.options.names):
            self.ended[name] = Ending(how, "ended")

    def tick_processes(self):
        view = self.syncer.view_at(self)
        view = view if view and not self.cut and self._accepts(view) else None
        for name in sorted(self.pods - self.learners.keys()):
            self.learners[name] = Learner(self, name)
        for name, learner in list(self.learners.items()):
            how = learner.tick(view)
            if self.options.trainer and learner.is_owner and learner.judge:
                self.unfinished_script = True
            if self.joins and (not view or learner.stage == "leaving") and not learner.hangs:
                self._keep(Copy(learner.timeline, dict(learner.held)))
            if not self.joins and learner.stage == "leaving" and learner.connected and not learner.hangs:
                self._keep_last(learner)
            if learner.ranks.finished:
                self.reports[name] = None if learner.ranks.saw_the_budget else learner.task
            if how:
                self.end(name, how)
        for shard in () if self.joins else self.syncer.awake:
            if shard.terminated and not shard.assignment:
                shard.stop()
                self.end(self.options.shard_names[shard.index], Outcome.FINISHED)
        self.hosting.tick()
        if self.fetch is not None and self.world.now >= self.fetched_at + self.world.plan.fetch_s:
            self.fetched_at = self.world.now
            self._fetch_a_fragment(view)

    def _keep(self, copy):
        is_whole = len(copy.weights) == self.syncer.count and any(copy.weights.values())
        rival = self.copy.weights if self.copy and self.copy.timeline == copy.timeline else {}
        if is_whole and copy.timeline == self.lineage.timeline and sum(copy.weights.values()) > sum(rival.values()):
            self.copy = copy

    def _keep_last(self, learner):
        has_room = self.world.plan.hosts and not self.world.has("full disk")
        if has_room and len(learner.held) == self.syncer.count:
            self.syncer.last_copy = max(self.syncer.last_copy, dict(learner.held), key=lambda one: sum(one.values()))

    def _accepts(self, view):
        if not self.joins:
            return True
        if not self.lineage.accepts(view.timeline, any(view.steps.values()), self.copy[:1] if self.copy else ()):
            return False
        if self.copy and self.copy.timeline.partition(".")[0] != view.timeline.partition(".")[0]:
            self.copy = None  # The run has gone back.
        return True

    def _ask(self):
        answer = self.syncer.ask(self)
        return answer if answer is NO_ANSWER or self._accepts(answer) else OTHER_HISTORY

    def _write_model(self, weights):
        self.model, self.new_model = weights, weights and next(self.world.numbers)

    def _fetch_a_fragment(self, view):
        index, weights = len(self.fetch), self.syncer.weights
        if index == self.syncer.count:
            self._write_model(self.fetch)
            self._keep(Copy(self.lineage.timeline, self.fetch))
            self.end(FETCH, Outcome.FINISHED)
        elif view and not view.silent and index in weights:
            self.fetch[index] = weights[index]
        else:
            self.end(FETCH, Outcome.FAILED)

    def tick_launcher(self):
        for action in [action for action, due in self.pending.items() if due <= self.world.now]:
            del self.pending[action]
            self.results[action] = self._complete(action)
        for action in self.machine.handle(self._observe(), self.world.now - self.began):
            self.world.note(self, action)
            if result := self._carry_out(action):
                self.results[action] = result

    def _complete(self, action):
        world, syncer = self.world, self.syncer
        match action:
            case events.TakeOver():
                return self._prepare(action, self._take_over)
            case events.GoBack():
                return self._prepare(action, world.directory.go_back)
            case events.RestoreRescued():
                return self._prepare(action, world.directory.restore_rescued)
            case events.CopyLog() | events.FetchShard() | events.CopyShard() | events.RestoreShard():
                return self.hosting.complete(action)
            case events.WriteFolder():
                if world.loses(("folders", self.name)) or (world.has("full disk") and not self.joins):
                    return FAILED
                self.folder = self.exporting
                return DONE
        if world.has("full disk") or (action == events.Open() and world.has("bad syncer")):
            return FAILED
        if action == events.Open():
            world.directory.open()
            self.hosting.roles = {self.options.shard_names[index]: role for index, role in syncer.parked.items()}
        elif not (syncer.view and syncer.view.has_weights):
            return FAILED
        elif all(syncer.weights.values()):
            world.directory.snapshot = syncer.weights
        return DONE

    def _prepare(self, action, work):
        assert action not in self.done and not self.syncer.shards
        if self.world.has("full disk"):
            return REFUSED
        work()
        self.done.add(action)
        return DONE

    def _take_over(self):
        self.world.directory.take_over(self.copy)
        self.copy = None

    def _observe(self):
        lost = (
            self.cut
            or self.machine.phase in (Phase.CLOSING, Phase.EXPORTING)
            or self.world.loses(("answers", self.name))
        )
        answer, task = NO_ANSWER if lost else self._ask(), (self.syncer.budget, self.syncer.timeline)
        is_heard = not (isinstance(answer, Silence) or answer.silent)
        self.heard_at = self.world.now if is_heard or signal.SIGTERM not in self.signals else self.heard_at
        if not isinstance(answer, Silence):
            self.answered |= answer.steps
            self.heard_of |= set() if answer.silent else {*answer.asked_s, *map(site_of, answer.trained)}
            self.final = self.final if answer.silent else self.syncer.weights if answer.final else None
        last_copy = self.syncer.last_copy
        seen = Observation(
            ended=self.ended,
            answer=answer,
            stored=None if self.joins else dict(self.syncer.stored),
            results=self.results,
            finished=[name for name, done in self.reports.items() if name in self.started or done == task],
            unfinished_script=self.unfinished_script,
            signals=self.signals,
            stop_asked=self.stop_asked,
            invited=self.world.invited,
            served=self.served,
            kept={self.syncer.timeline: last_copy} if last_copy and not self.joins else self.kept,
            found=self.found,
            new_model=self.new_model,
            activity={name: one.busy_at for name, one in self.learners.items()} | {FETCH: self.fetched_at},
            hosts=[name for name in self.world.invited if not self.world.has(("no consent", name))],
            shard_config=None if self.in_pod else ShardConfig(),
            marked=list(self.syncer.marked.values()),
            held=list(self.hosting.files),
            listening=self.hosting.listening,
        )
        self.ended, self.results = {}, {}
        return seen

    def _carry_out(self, action):
        world, syncer, shards = self.world, self.syncer, self.options.shard_names
        match action:
            case events.Command() | events.Send():
                return self._give(action)
            case events.Open():
                world.directory.forget(timeline=False)
                self.pending[action] = math.inf if world.loses("starts") else world.now
            case events.TakeOver() | events.GoBack() | events.RestoreRescued() | events.WriteFolder():
                assert action not in self.pending
                self.pending[action] = world.now + 30 * world.has("slow disk")
                self.exporting = self.model
            case events.StepDown():
                self.was_first, self.model, self.folder = False, None, None
                return DONE
            case events.Begin():
                rules.a_former_first_site_has_stepped_down(self)
            case events.TakeSnapshot():
                assert action not in self.pending
                self.pending[action] = world.now + (300 if world.has("slow disk") else 3)
            case events.Cancel(other):
                del self.pending[other]
                world.progress_at = world.now
            case events.LeaveWithCopy(outer_steps):
                if not self.copy or sum(self.copy.weights.values()) < outer_steps:
                    return FAILED
                self._write_model(self.copy.weights)
                return DONE
            case events.ModelFromCopy() if self.copy:
                self._write_model(self.copy.weights)
            case events.Start(name) if name in shards:
                assert self.joins or shards.index(name) not in syncer.shards
                if not self.hosting.start(name):
                    syncer.shards[shards.index(name)] = Shard(syncer, shards.index(name))
                if world.has("bad syncer"):
                    self.end(name, Outcome.FAILED)
            case events.Start(events.FETCH):
                self.fetch = {}
            case events.Start(name):
                assert name not in self.learners
                self.learners[name] = Learner(self, name)
                self.started.add(name)
                self.reports.pop(name, None)
            case events.Appoint(owner):
                self.owner = owner
            case events.MarkFinished():
                self.unfinished_script = False
            case events.Terminate(name) | events.Kill(name):
                self._end_process(name, isinstance(action, events.Kill))
            case events.Rescue():
                if world.has("no spare disk") or len(syncer.awake) < syncer.count or world.loses(("orders", self.name)):
                    return FAILED
                syncer.rescued = syncer.weights
                return DONE
            case events.WriteModel(current, rescued):
                syncer.rescued = syncer.rescued if rescued else {}
                weights = dict(syncer.rescued or syncer.stored)
                rules.check(not syncer.marked, "a model was written from outdated weights")
                self._write_model(
                    weights if current and len(weights) == syncer.count and not world.has("full disk") else None
                )
                return DONE if self.model and not rescued else FAILED
            case events.Forget(timeline):
                rules.only_an_untrained_run_is_forgotten(world)
                world.directory.forget(timeline)
            case events.Exit():
                self.exit = action
                for rule in rules.AT_EXIT:
                    rule(self)
                if not self.joins and any(one.code == "weights-lost" for one in action.failures):
                    world.ledger.lose_unmerged()
                self.machine, self.served = None, [name for name, has_it in action.sites.items() if has_it]
                if action.complete:
                    self.reports, self.has_finished = {}, {}
            case _:
                return self.hosting.carry_out(action)

    def _end_process(self, name, at_once):
        if learner := self.learners.get(name):
            rules.afterwork_is_spared(learner)
            rules.learner_is_not_the_last_holder(self, learner)
            rules.only_a_deadline_ends_a_learner_that_works(learner, at_once)
            learner.terminate()
        elif name != FETCH:
            self.hosting.terminate(name)
            if not self.joins and (shard := self.syncer.shards.get(self.options.shard_names.index(name))):
                rules.shard_is_not_the_last_holder(self, shard)
                self.has_given_up |= rules.is_past_its_deadline(self)
                shard.terminated = True
        if at_once and name not in self.ended:
            self.end(name, Outcome.KILLED)

    def _give(self, order):
        """An order that is lost reaches only the later shards."""
        shards = [] if self.cut else self.syncer.reached_by(self)[self.world.loses(("orders", self.name)) :]
        is_command = isinstance(order, events.Command)
        if is_command:
            self.syncer.obey(order.order, shards)
        else:
            self.syncer.keep(self.name, order.message, shards)
        for learner in self.world.connected if shards and is_command and order.order is Order.DRAIN else ():
            if learner.name == order.learner and learner.stage == "training":
                rules.learner_is_not_the_last_holder(self, learner)
                learner.drained = True
        return DONE if len(shards) == self.syncer.count else FAILED
