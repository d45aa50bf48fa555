"""One scenario of a run: it meets its faults, and then the same commands must bring it to one model."""

from collections import Counter
from itertools import count
from typing import NamedTuple

from diloco._launcher.core.contact import TAKE_OVER
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import Open, WriteModel
from diloco._launcher.core.opening import START_TRAINED_S

from .directory import Directory
from .faults import FAULTS, HOST_FAULTS
from .ledger import Ledger
from .rules import LONGEST_TICK_S, a_preemption_needs_no_kill, check
from .site import Site
from .syncer import Syncer

STANDSTILL_S = 1500  # longer than the longest pause between restarts, and the longest wait for others
MOST_TICKS = 5000


class Plan(NamedTuple):
    sites: int  # that join
    learners: int  # at the first site
    shards: int
    script: str  # it "asks" whether the budget is spent, "ignores" it, or "counts" its steps without one
    afterwork_s: float
    pods: bool
    max_restarts: int | None
    continued: bool
    step_s: float = 0  # With 0 it takes one tick.
    store_s: float = 0  # for which a learner writes its state when it has left
    patient: bool = False  # whether the user has left --stop-s unset
    fetch_s: float = 0  # for each fragment of the model
    trainer: bool = False
    hosts: int = 0  # the joined sites that offer to host shards
    copy_s: float = 1  # of one shard


class Event(NamedTuple):
    """It happens `ticks` after the site's launcher has entered the phase, or without a phase, after the start."""

    site: int
    phase: Phase | None
    ticks: int
    fault: str
    size: int


class World:
    def __init__(self, plan, events):
        self.plan, self.numbers, self.story, self.happened = plan, count(1), [], []
        self.now = self.progress_at = self.merged_at = 0.0
        self.until, self.losses, self._cut_s = {}, Counter(), {}
        self.length, self.lost_assignments = 10 if plan.hosts else 1, set()  # Shards move only in a run that lasts.
        self.budget, self.goes_back = 0 if plan.script == "counts" else 16 * self.length, False
        self.was_stopped = self.changes_hands = False
        self.syncer, self.invited = Syncer(self, plan.shards), ["lyon", "oslo"][: plan.sites]
        self.sites = [Site(self, name) for name in ["", *self.invited]]
        self.first, self.directory, self.ledger = self.sites[0], Directory(self), Ledger(self)
        if plan.continued:
            self.syncer.stored = dict.fromkeys(range(plan.shards), 2)
        self._waiting, self._armed, self._ticks, self._times = list(events), [], 0, []

    def note(self, site, *what):
        self.story.append((self.now, site.name or "first", site.machine and site.machine.phase, *what))

    def begin(self, trouble, seconds):
        self.until[trouble] = max(self.until.get(trouble, 0), self.now + seconds)

    def has(self, trouble):
        return self.until.get(trouble, 0) > self.now

    def loses(self, what):
        lost = self.losses.get(what, 0) > 0
        self.losses[what] -= lost
        return lost

    @property
    def connected(self):
        return [one for site in self.sites if not site.cut for one in site.learners.values() if one.connected]

    def run(self):
        self.launch_all()
        if 0 < len(self.syncer.rescued or self.syncer.stored) < self.plan.shards:
            return  # No command brings back a fragment that died before any disk had room for it.
        if self.happened:
            self._waiting, self._armed, self.until, self.losses = [], [], {}, Counter()
            self.was_stopped = False
            self.launch_all()
            self._follow_the_advice()
        check(all(site.exit.status == 0 for site in self.sites), "the same commands did not continue the run")
        if self.budget:
            check(self.first.model and not self.was_stopped, "the run did not reach its budget")
            check(all(site.model == self.first.model for site in self.sites), "the sites have different models")

    def _follow_the_advice(self):
        """A run whose syncer lacks the trained weights is taken over, or begins anew if no site has a copy."""
        if {*self.syncer.marked.values()} & self.lost_assignments:  # Nobody has that shard's newest weights.
            self.goes_back, self.was_stopped = True, False
            self.launch_all()
        advised = any(TAKE_OVER in failure.text for site in self.sites for failure in site.exit.failures)
        has_copy = any(site.copy for site in self.sites)
        is_lost = self.syncer.awaits_weights and not self.syncer.stored
        if is_lost or (advised and self.directory.has_lost_merges):
            self.changes_hands, self.was_stopped = has_copy, False
            self.directory.remembered, self.directory.was_lost = "", False
            self.launch_all()

    def _change_hands(self):
        """The new keys stop all launches, and the other sites then join with new invitations."""
        for site in self.sites:
            site.stop_asked, site.wanted = site.stop_asked or not self.first.machine, True
        if not all(site.idle for site in self.sites):
            return
        self.changes_hands, old = False, self.first
        if heirs := [site for site in self.sites[1:] if site.copy]:
            self.directory.lose()
            self.first = heirs[0]
            old.take_role(old.name or "paris", joins=True)
            self.first.take_role(self.first.name, joins=False)
            self.sites.sort(key=lambda site: site.joins)
            old.was_first, self.invited = True, [site.name for site in self.sites[1:]]
            for site in self.sites:
                site.delete_pods()
            self.happened.append(("a site takes over", None))

    def last_minute(self):
        """Runs without faults, and returns the ticks of the minute before the first site has written its model."""
        self.launch_all()
        (written_at, *_) = (now for now, site, *_, what in self.story if isinstance(what, WriteModel))
        return [tick for tick, now in enumerate(self._times) if written_at - 60 <= now <= written_at]

    def launch_all(self):
        """Time passes faster while nothing happens."""
        pause_s = 1.0
        for site in self.sites:
            site.wanted = True
            site.delete_pods()
        while not all(site.idle and not site.wanted for site in self.sites):
            told, self.now, self._ticks = len(self.story), self.now + pause_s, self._ticks + 1
            self._times.append(self.now)
            self._tick()
            self._count_outages(pause_s)
            pause_s = (
                1.0 if len(self.story) > told or self.progress_at == self.now else min(LONGEST_TICK_S, 1.5 * pause_s)
            )
            quiet_s = self.now - max([self.progress_at, *self.until.values()])
            limit_s = STANDSTILL_S + START_TRAINED_S * (Open() in self.first.pending)
            check(quiet_s < limit_s and self._ticks < MOST_TICKS, "the launch neither ends nor trains")
            self._stop_what_waits_for_a_person(quiet_s)

    def _count_outages(self, seconds):
        """Adds up for how long each site cannot reach the syncer after the training."""
        first = self.first
        self._cut_s = {site: (self._cut_s.get(site, 0) + seconds) * site.cut for site in self.sites[1:]}
        if first.machine and first.machine.phase not in (Phase.STARTING, Phase.TRAINING):
            for site in self.sites[1:]:
                first.unreachable_s[site.name] += seconds * (site.cut or len(self.syncer.awake) < self.syncer.count)
                first.longest_cut_s[site.name] = max(first.longest_cut_s[site.name], self._cut_s[site])

    def _tick(self):
        if self.changes_hands:
            self._change_hands()
        for site in self.sites:
            if site.wanted and site.idle and not self.changes_hands:
                site.launch()
        self._let_faults_happen()
        self.was_stopped |= self.first.stop_asked
        for site in self.sites:
            site.tick_processes()
        self.syncer.tick(self.connected)
        for site in reversed(self.sites):
            if site.machine:
                site.tick_launcher()

    def _let_faults_happen(self):
        for site in self.sites:
            if site.killed_at and self.now > site.killed_at and not site.idle:
                a_preemption_needs_no_kill(site)
                FAULTS["host_dies"](site, 0)
        for event in list(self._waiting):
            site = self.sites[event.site % len(self.sites)]
            if event.phase is None or (site.machine and site.machine.phase is event.phase):
                self._waiting.remove(event)
                self._armed.append((self._ticks + event.ticks, site, event))
        for at, site, event in self._armed:
            if at == self._ticks:
                self.note(site, event.fault, event.size)
                self.happened.append((event.fault, site.machine and site.machine.phase))
                (FAULTS | HOST_FAULTS)[event.fault](site, event.size)

    def _stop_what_waits_for_a_person(self, quiet_s):
        """A run without learners stays open for other sites, and a site trains for hours without the first one."""
        first = self.first
        if quiet_s > 30 and first.idle and not first.wanted:
            for site in self.sites[1:]:
                site.stop_asked |= bool(site.machine and site.machine.phase is Phase.TRAINING)
        elif quiet_s > 150 and first.machine and first.machine.phase is Phase.TRAINING:
            has_learners = any(site.pods or (site.machine and site.machine.learners.running) for site in self.sites)
            is_open = self.syncer.stored_tokens < self.syncer.budget or not (self.budget or self.plan.learners)
            first.stop_asked |= bool(self.syncer.view and self.syncer.view.awaits_weights)
            first.stop_asked |= bool((self.plan.sites or self.plan.pods) and is_open and not has_learners)
