"""Decides what a launch does. Observations and the time go in, and actions come out."""

from __future__ import annotations

import signal

from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._launcher.core.accounts import Accounts
from diloco._launcher.core.conclusion import Conclusion
from diloco._launcher.core.context import Context, Phase
from diloco._launcher.core.events import Action, Observation, Outcome, Say
from diloco._launcher.core.export import FolderExport
from diloco._launcher.core.first_site import FirstSite
from diloco._launcher.core.idle_sites import IdleSites
from diloco._launcher.core.joined_site import JoinedSite
from diloco._launcher.core.learners import Learners
from diloco._launcher.options import LaunchOptions


class Machine:
    """Leads a launch through its phases, as a state machine without processes, files or clocks.

    Every phase waits for a state that it can observe, and repeats its commands until then. So a lost answer or command
    costs only time. `FirstSite` or `JoinedSite` says what each phase waits for.
    """

    def __init__(self, options: LaunchOptions, in_pod: bool) -> None:
        self.phase = Phase.STARTING
        self._context = Context(options, in_pod)
        self.learners = Learners(self._context)
        self._site = (JoinedSite if options.join else FirstSite)(self._context, self.learners)
        self._folder = FolderExport(self._context)
        self.accounts = Accounts(self._context)
        self.idle_sites = IdleSites(self._context, self.accounts)
        self._used_signals = 1  # The first signal stops the launch, and the second kills its learners if any still run.
        self._interrupted = False

    @property
    def failures(self) -> list[Say]:
        return list(self._context.failures)

    @property
    def moves_shards(self) -> bool:
        """Whether a shard is on its way to or from this site, so that the shell should observe often."""
        return self._site.moves_shards

    @property
    def drain_s(self) -> float:
        """The time limit that a drained learner gets for its uploads."""
        return self._context.options.stop_s if self._context.has_deadline else WHILE_PROGRESSING_S

    def handle(self, seen: Observation, now: float) -> list[Action]:
        """Takes an observation, and returns the actions that the shell must carry out. The last one ever is Exit."""
        if self._folder.delays_stop(seen):
            seen = seen._replace(stop_asked=False)
        self._context.observe(seen, now)
        self._folder.observe()
        self.accounts.observe(trains=self.phase in (Phase.STARTING, Phase.TRAINING, Phase.DRAINING, Phase.FINALISING))
        if self.phase is Phase.TRAINING:
            self.idle_sites.advance()
        if self.phase is not Phase.EXPORTING:
            self._supervise(seen)
        elif self._folder.finish():
            self.phase = Phase.ENDED
            conclusion = Conclusion(self._context, self.learners, self._site, training_interrupted=self._interrupted)
            self._context.do(conclusion.exit(self._folder.error))
        return self._context.take_actions()

    def _supervise(self, seen: Observation) -> None:
        context, site = self._context, self._site
        if (seen.signals or seen.stop_asked) and not context.stopping:
            self._interrupted = not seen.stop_asked and self.phase in (Phase.STARTING, Phase.TRAINING)
            hint = ". Press Ctrl-C again to save the model without waiting" if signal.SIGINT in seen.signals else ""
            context.stop(f"the learners deliver their work{hint}" if self.learners.running else "the launch ends")
        site.observe(self.phase)
        self.learners.observe(site.trained)
        if len(seen.signals) > 1 and self.learners.running:
            self._used_signals = 2
            self.learners.kill()
        elif context.stopping:
            site.dismiss_learners()
        self.phase = self._next_phase(insists=len(seen.signals) > self._used_signals or site.gives_up)
        # The model's folder is written while other sites still fetch, because a job's time limit may cut that wait
        # short. It is not written while a script runs, which might save under the same name.
        if self.phase in (Phase.TRAINING, Phase.SERVING) and not (context.options.join or self.learners.running):
            self._folder.update()

    def _next_phase(self, insists: bool) -> Phase:
        """Advances the present phase, and returns the next. If the launch `insists`, it gives up saving."""
        site = self._site
        if insists:
            return site.close(at_once=True)
        if any(ending.outcome is Outcome.WENT_BACK for ending in self._context.seen.ended.values()):
            return Phase.TRAINING
        match self.phase:
            case Phase.STARTING:
                return site.start()
            case Phase.TRAINING | Phase.DRAINING:
                if not site.trains():
                    return Phase.FINALISING
                return Phase.DRAINING if self._context.stopping else Phase.TRAINING
            case Phase.FINALISING:
                return site.finalise()
            case Phase.SAVING:
                return site.save()
            case Phase.SERVING:
                return site.serve()
            case Phase.CLOSING | Phase.EXPORTING | Phase.ENDED:
                return site.close(at_once=False)
