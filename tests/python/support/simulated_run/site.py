"""A site: its directory, its processes, and the shell around the launcher's machine."""

from diloco._launcher.core import events
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import FETCH, Ending, How, Observation
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.view import site_of
from diloco._launcher.options import LaunchOptions

from . import rules
from .learner import Learner
from .syncer import NO_ANSWER, Shard

DONE, FAILED = Ending(How.FINISHED), Ending(How.FAILED, "no space left")


class Site:
    def __init__(self, world, name):
        plan = world.plan
        self.world, self.syncer, self.name, self.in_pod = world, world.syncer, name, plan.pods
        role = {"join": "a:1", "site": name} if name else {"listen": "a:1" if plan.sites else ""}
        count = 1 if name else plan.learners
        self.options = LaunchOptions([], "run", count, 2, plan.shards, 0, plan.max_restarts, 20, hang_s=40, **role)
        self.machine = self.exit = self.model = self.fetch = None
        self.learners, self.ended, self.signals, self.served = {}, {}, [], ()
        self.reports, self.has_finished = {}, {}  # the files, and the truth
        self.wanted = False  # whether somebody has given its command
        self.stop_asked, self.pods = False, set()

    @property
    def cut(self):
        return bool(self.name) and self.world.has(("cut", self.name))

    @property
    def idle(self):
        return not (self.machine or (self.learners and not self.in_pod) or (self.syncer.shards and not self.name))

    def launch(self):
        self.machine, self.exit, self.wanted, self.began = (
            Machine(self.options, self.in_pod),
            None,
            False,
            self.world.now,
        )
        self.ended, self.results, self.signals, self.stop_asked, self.started = {}, {}, [], False, set()
        self.had_trained, self.answered, self.final = any(self.syncer.stored.values()), {}, None
        self.heard_of = set()
        self.pods = set(self.options.names if self.in_pod else ())
        self.world.progress_at = self.world.now

    def crash(self):
        """The kernel sends SIGTERM to the launcher's children."""
        self.machine, self.fetch, self.served = None, None, ()
        for learner in () if self.in_pod else self.learners.values():
            learner.terminate()
        for shard in () if self.name else self.syncer.shards.values():
            shard.terminated = True

    def end(self, name, how):
        self.world.note(self, name, how)
        if name in self.options.shard_names:
            del self.syncer.shards[self.options.shard_names.index(name)]
            self.syncer.view = None
        elif name == FETCH:
            self.fetch = None
        elif self.learners.pop(name).ranks.finished or how in (How.FINISHED, How.STOPPED):
            self.pods.discard(name)
        if not (self.in_pod and name in self.options.names):
            self.ended[name] = Ending(how, "ended")

    def tick_processes(self):
        view = None if self.cut else self.syncer.view
        for name in sorted(self.pods - self.learners.keys()):
            self.learners[name] = Learner(self, name)
        for name, learner in list(self.learners.items()):
            how = learner.tick(view)
            if learner.ranks.finished:
                self.reports[name] = None if learner.ranks.saw_the_budget else learner.task
            if how:
                self.end(name, how)
        for shard in () if self.name else self.syncer.awake:
            if shard.terminated:
                shard.store()
                self.end(self.options.shard_names[shard.index], How.FINISHED)
        if self.fetch is not None:
            self._fetch_a_fragment(view)

    def _fetch_a_fragment(self, view):
        index, weights = len(self.fetch), self.syncer.weights
        if index == self.syncer.count:
            self.model = self.fetch
            self.end(FETCH, How.FINISHED)
        elif view and not view.silent and index in weights:
            self.fetch[index] = weights[index]
        else:
            self.end(FETCH, How.FAILED)

    def tick_launcher(self):
        for action in self.machine.handle(self._observe(), self.world.now - self.began):
            self.world.note(self, action)
            if result := self._carry_out(action):
                self.results[action] = result

    def _observe(self):
        lost = self.cut or self.machine.phase is Phase.CLOSING or self.world.loses(("answers", self.name))
        answer, task = NO_ANSWER if lost else self.syncer.ask(self.name), (self.syncer.budget, self.syncer.timeline)
        if answer is not NO_ANSWER:
            self.answered |= answer.steps
            self.heard_of |= set() if answer.silent else {*answer.asked_s, *map(site_of, answer.trained)}
            self.final = self.final if answer.silent else self.syncer.weights if answer.final else None
        seen = Observation(
            ended=self.ended,
            answer=answer,
            stored=None if self.name else dict(self.syncer.stored),
            results=self.results,
            finished=[name for name, done in self.reports.items() if name in self.started or done == task],
            signals=self.signals,
            stop_asked=self.stop_asked,
            invited=self.world.invited,
            served=self.served,
        )
        self.ended, self.results = {}, {}
        return seen

    def _carry_out(self, action):
        world, syncer, shards = self.world, self.syncer, self.options.shard_names
        match action:
            case events.Order():
                return self._give(action)
            case events.Open():
                return world.open_syncer()
            case events.Start(name) if name in shards:
                assert shards.index(name) not in syncer.shards
                syncer.shards[shards.index(name)] = Shard(syncer, shards.index(name))
                if world.has("bad syncer"):
                    self.end(name, How.FAILED)
            case events.Start(events.FETCH):
                self.fetch = {}
            case events.Start(name):
                assert name not in self.learners
                self.learners[name] = Learner(self, name)
                self.started.add(name)
                self.reports.pop(name, None)
            case events.Terminate(name) | events.Kill(name):
                self._end_process(name, isinstance(action, events.Kill))
            case events.Rescue():
                if world.has("no spare disk") or len(syncer.awake) < syncer.count or world.loses(("orders", "")):
                    return FAILED
                syncer.rescued, syncer.rescued_tokens = syncer.weights, max(one.tokens for one in syncer.awake)
                return DONE
            case events.WriteModel(current, rescued):
                syncer.rescued = syncer.rescued if rescued else {}
                weights = dict(syncer.rescued or syncer.stored)
                self.model = (
                    weights if current and len(weights) == syncer.count and not world.has("full disk") else None
                )
                return DONE if self.model and not rescued else FAILED
            case events.Forget(timeline):
                rules.only_an_untrained_run_is_forgotten(world)
                world.forget(timeline)
            case events.Exit():
                self.exit = action
                for rule in rules.AT_EXIT:
                    rule(self)
                self.machine, self.served = None, [name for name, has_it in action.sites.items() if has_it]
                if action.complete:
                    self.reports, self.has_finished = {}, {}

    def _end_process(self, name, at_once):
        if learner := self.learners.get(name):
            rules.afterwork_is_spared(learner)
            rules.learner_is_not_the_last_holder(self, learner)
            learner.terminate()
        elif name != FETCH and (shard := self.syncer.shards.get(self.options.shard_names.index(name))):
            rules.shard_is_not_the_last_holder(self, shard)
            shard.terminated = True
        if at_once and name not in self.ended:
            self.end(name, How.KILLED)

    def _give(self, order):
        """An order that is lost reaches only the later shards."""
        shards = [] if self.cut else self.syncer.awake[self.world.loses(("orders", self.name)) :]
        self.syncer.obey(self.name, order, shards)
        for learner in self.world.connected if shards and order.verb == "drain" else ():
            if learner.name == order.subject and learner.stage == "training":
                rules.learner_is_not_the_last_holder(self, learner)
                learner.drained = True
        return DONE if len(shards) == self.syncer.count else FAILED
