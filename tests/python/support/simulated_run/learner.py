"""One incarnation of a learner: its script, and the process around it. Each of its steps has one token."""

from diloco._base.rank_reports import Event, RankReport
from diloco._launcher.core.events import Outcome
from diloco._launcher.core.hang import HangJudge
from diloco._launcher.core.ranks import RankTracker

from . import rules

STEPS = 8  # of a script that decides its own length
DELIVER_S, WAIT_FOR_SYNCER_S, TORCHRUN_S = 15, 600, 30


class Learner:
    def __init__(self, site, name):
        self.site, self.name, self.world = site, name, site.world
        self.incarnation, self.ranks, self.judge = str(next(self.world.numbers)), RankTracker(), None
        self.stage, self.since = "starting", self.world.now  # then training, leaving, storing and afterwards
        self.step, self.held, self.sent, self.timeline = 0, {}, {}, None
        self.is_owner = site.options.names.index(name) == site.owner.place
        self.samples = []  # of its steps
        self.busy_at = self.step_ends_at = 0.0
        self.hangs = self.drained = self.terminated = self.done = self.has_given_up = False

    @property
    def connected(self):
        return self.stage in ("training", "leaving") and self.timeline == self.world.syncer.timeline

    @property
    def undelivered(self):
        return self.samples[min(self.sent.get(index, 0) for index in range(self.world.syncer.count)) :]

    @property
    def is_busy(self):
        in_a_step = self.stage == "training" and self.world.now < self.step_ends_at
        return not self.hangs and (in_a_step or self.stage == "storing")

    def terminate(self):
        self.terminated = self.terminated or self.world.now
        self.ranks.take(RankReport(Event.SIGNALLED))

    def crash(self, returncode):
        """The other rank fails in consequence."""
        self.ranks.take(RankReport(Event.ENDED, 1, returncode))
        self.ranks.take(RankReport(Event.ENDED, 0, 1))
        return self.ranks.outcome(succeeded=False)

    def tick(self, view):
        """How it has ended, or None. `view` is None while the syncer is out of reach."""
        if self.is_busy:
            self.busy_at = self.world.now
        if self.judge:
            if view and view.timeline != self.timeline:
                return Outcome.WENT_BACK
            if self.judge.verdict(view, self.world.now - self.began, busy=self.is_busy, finished=self.ranks.finished):
                rules.afterwork_is_spared(self)
                return Outcome.HUNG
        if self.hangs:
            return self.crash(-9) if self.terminated and self.world.now > self.terminated + TORCHRUN_S else None
        if self.world.has(("error", self.site.name, self.stage)):
            return self.crash(1)
        if self.terminated and not (self.connected or self.is_busy):
            return self.crash(-15)
        return getattr(self, f"_{self.stage}")(view, self.world.now - self.since)

    def _enter(self, stage, event=None):
        self.stage, self.since = stage, self.world.now
        if event:
            self.ranks.take(RankReport(event, 1))

    def _starting(self, view, waited_s):
        if not (view and view.can_seed):
            gives_up = Outcome.LOST_THE_RUN if self.site.joins and self.site.in_pod else Outcome.KILLED
            return gives_up if waited_s > WAIT_FOR_SYNCER_S else None
        if self.site.in_pod and (view.spent or view.stopping or view.final):
            return Outcome.FINISHED
        options, self.timeline, self.began = self.site.options, view.timeline, self.world.now
        self.judge = HangJudge(self.name, options.hang_s, options.stop_s, view)
        self.task = view.budget, view.timeline
        self._enter("training", Event.TRAINS)

    def _training(self, view, _):
        script = self.world.plan.script
        finds_plan_done = self.world.plan.trainer and self.site.has_finished.get(self.name) == self.task
        if self.terminated:
            self._enter("leaving", Event.FINISHED)  # as a script's own handler of SIGTERM would
        elif self.is_busy:
            return
        elif view and view.spent and (script == "asks" or self.drained):
            self.done = True
            self._enter("leaving", Event.SPENT)
        elif self.drained:
            self._enter("leaving", Event.STOPPED)
        elif script == "counts" and (self.step == STEPS * self.world.length or finds_plan_done):
            self.done = True
            self.site.has_finished[self.name] = self.task
            self._enter("leaving", Event.FINISHED)
        elif len(self.held) == self.world.syncer.count:
            rules.finished_learner_stays_finished(self)
            rules.the_schedule_has_not_gone_back(self, view)
            self.samples.append(self.world.ledger.lease())
            self.step += 1
            self.step_ends_at = self.world.now + self.world.plan.step_s

    def _leaving(self, view, waited_s):
        self.has_given_up = waited_s > DELIVER_S
        if (view and view.has_weights) or self.has_given_up:
            self._enter("storing" if self.world.plan.store_s and self.step else "afterwards")

    def _storing(self, _, waited_s):
        if waited_s >= self.world.plan.store_s:
            self._enter("afterwards")

    def _afterwards(self, _, waited_s):
        if not self.done or self.drained or waited_s >= self.world.plan.afterwork_s:
            return self.ranks.outcome(succeeded=True)
