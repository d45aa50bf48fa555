"""Decides what a launch does. Observations and the time go in, and actions come out."""

from __future__ import annotations

import signal

from diloco._base.errors import Advised
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._launcher.core.context import Context, Phase
from diloco._launcher.core.events import Action, Exit, Observation, Outcome, Say
from diloco._launcher.core.export import FolderExport
from diloco._launcher.core.first_site import FirstSite
from diloco._launcher.core.joined_site import JoinedSite
from diloco._launcher.core.learners import Learners
from diloco._launcher.options import LaunchOptions

_LEAST_SHARE_OF_BUDGET = 0.95  # Shards may differ by the last steps of a learner that was killed.


class Machine:
    """Leads a launch through its phases. Every phase waits for a state that it can observe, and repeats its commands
    until then. So a lost answer or command costs only time. What a phase waits for depends on whether the site has the
    syncer."""

    def __init__(self, options: LaunchOptions, in_pod: bool) -> None:
        self.phase = Phase.STARTING
        self._context = Context(options, in_pod)
        self.learners = Learners(self._context)
        self._site = (JoinedSite if options.join else FirstSite)(self._context, self.learners)
        self._folder = FolderExport(self._context)
        self._used_signals = 1  # the first one stops the launch, and the second may have killed its learners
        self._interrupted = False

    @property
    def failures(self) -> list[Say]:
        return list(self._context.failures)

    @property
    def drain_s(self) -> float:
        """The time limit that a drained learner gets for its uploads."""
        return self._context.options.stop_s if self._context.has_deadline else WHILE_PROGRESSING_S

    def handle(self, seen: Observation, now: float) -> list[Action]:
        if self._folder.delays_stop(seen):
            seen = seen._replace(stop_asked=False)
        self._context.observe(seen, now)
        self._folder.observe()
        if self.phase is not Phase.EXPORTING:
            self._supervise(seen)
        elif self._folder.finish():
            self.phase = Phase.ENDED
            self._context.do(self._conclude())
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
            site.send_home()
        self.phase = self._next_phase(insists=len(seen.signals) > self._used_signals)
        # A time limit may come while other sites fetch the model. A script may still save under the folder's name.
        if self.phase is Phase.SERVING and not (context.options.join or self.learners.running):
            self._folder.update()

    def _next_phase(self, insists: bool) -> Phase:
        """Advances the present phase. A user who `insists` gives up whatever is not saved."""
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

    def _check_shards(self) -> None:
        """Fails if the learners have spent the budget and left while one shard was away."""
        tokens, budget = self._context.tokens_of_all_shards, self._context.view.budget
        if tokens is not None and tokens < _LEAST_SHARE_OF_BUDGET * budget:
            text = (
                f"a shard was away when training ended, so its part of the model has only {tokens:,} of the budget's "
                f"{budget:,} tokens. Train on with a larger --max-tokens"
            )
            self._context.fail("shard-behind", text)

    def _about_missing_files(self) -> str:
        text = "the script's folders lack its last files"
        if folder := next(filter(None, self.learners.unpublished.values()), ""):
            text += f". What it has saved is below {folder}"
        elif self._context.options.join:
            text += ". Take them from the first site"
        return text

    def _conclude(self) -> Exit:
        context, learners, site = self._context, self.learners, self._site
        signals = context.seen.signals
        is_cut_short = signals and (
            learners.cut_short or not site.is_current or (self._interrupted and not site.is_over)
        )
        if self._folder.error and is_cut_short:  # A preempted job must keep the status by which it is requeued.
            context.do(Say(f"Error: {self._folder.error}.", "no-model-folder"))
        elif self._folder.error:
            context.fail("no-model-folder", self._folder.error)
        if site.is_current and not signals:
            self._check_shards()
        # A site that has come too late to train gets only the model.
        has_trained = site.merged or learners.must_end_script
        has_ended = (context.spent and has_trained) or (learners.unpublished and not context.stopping)
        lacks_files = has_ended and learners.lack_files and not (context.failures or is_cut_short)
        complete = not (context.stopping or context.failures or lacks_files or (learners.failed and not context.spent))
        if not (context.stopping or context.spent or context.failures):
            if failed := learners.failed:
                context.fail("learner-unfinished", f"{failed[0]} did not finish", failed[0])
            elif learners.processes and not (site.merged or learners.nothing_to_do):
                text = Advised(
                    "the script ended, and none of its updates were merged",
                    "; expected steps of a diloco.DiLoCoOptimizer, and close(finish=True) where the script closes it",
                )
                context.fail("nothing-merged", text, next(iter(learners.processes)))
        if lacks_files:
            context.fail("files-not-kept", self._about_missing_files())
        codes = {failure.code for failure in context.failures}
        if context.options.trainer and not context.options.join and codes & {"files-not-kept", "failed-after-training"}:
            context.do(Say("The same command runs the end of the script again. If that has an error, mend it first."))
        status = 0
        if context.failures:
            status = context.failure_status
        elif is_cut_short:
            status = 128 + signals[0]
        return Exit(
            status,
            context.failures,
            complete and not learners.skipped,
            site.is_current,
            site.is_over,
            site.sites,
            learners.lost_state,
        )
