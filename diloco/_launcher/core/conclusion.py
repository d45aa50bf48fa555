"""Decides how a launch has ended. Its exit status follows from the table ENDINGS."""

from __future__ import annotations

import enum
from typing import NamedTuple

from diloco._base.errors import Advised
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Exit, Say
from diloco._launcher.core.first_site import FirstSite
from diloco._launcher.core.joined_site import JoinedSite
from diloco._launcher.core.learners import Learners

_LEAST_SHARE_OF_BUDGET = 0.95  # Shards may differ by the last steps of a learner that was killed.


class LaunchEnd(enum.Enum):
    """The ways in which a launch ends. If several apply, the first one counts."""

    FAILED = enum.auto()  # An error has ended it, or has spoilt its model.
    FILES_MISSING = enum.auto()  # An unchanged script's last files have not reached the folders that it named.
    LEARNER_UNFINISHED = enum.auto()  # A learner was given up, and nothing else says that the run is complete.
    NOTHING_MERGED = enum.auto()  # The scripts have ended without contributing.
    INTERRUPTED = enum.auto()  # A signal has stopped it before its work was done.
    EXPORT_INTERRUPTED = enum.auto()  # That signal came only after the scripts and the syncer had ended.
    STOPPED = enum.auto()  # It was stopped, and has saved everything.
    FINISHED = enum.auto()


class StatusSource(enum.Enum):
    ERROR = enum.auto()  # 2 if the options were refused, and otherwise 1
    SIGNAL = enum.auto()  # 128 plus the number of the first signal
    SUCCESS = enum.auto()  # 0


class Consequence(NamedTuple):
    status: StatusSource
    scripts_complete: bool  # The scripts have run to their end, so the next launch may start them again.


ENDINGS = {
    LaunchEnd.FAILED: Consequence(StatusSource.ERROR, scripts_complete=False),
    LaunchEnd.FILES_MISSING: Consequence(StatusSource.ERROR, scripts_complete=False),
    LaunchEnd.LEARNER_UNFINISHED: Consequence(StatusSource.ERROR, scripts_complete=False),
    LaunchEnd.NOTHING_MERGED: Consequence(StatusSource.ERROR, scripts_complete=True),
    LaunchEnd.INTERRUPTED: Consequence(StatusSource.SIGNAL, scripts_complete=False),
    LaunchEnd.EXPORT_INTERRUPTED: Consequence(StatusSource.SIGNAL, scripts_complete=True),
    LaunchEnd.STOPPED: Consequence(StatusSource.SUCCESS, scripts_complete=False),
    LaunchEnd.FINISHED: Consequence(StatusSource.SUCCESS, scripts_complete=True),
}


class Conclusion:
    """Judges a launch whose processes have all ended. With `training_interrupted`, a signal has cut training off."""

    def __init__(
        self, context: Context, learners: Learners, site: FirstSite | JoinedSite, *, training_interrupted: bool
    ) -> None:
        self._context, self._learners, self._site = context, learners, site
        left_undone = learners.cut_short or not site.is_current or (training_interrupted and not site.is_over)
        self._is_interrupted = bool(context.seen.signals) and left_undone

    def exit(self, folder_error: str) -> Exit:
        """Reports the errors that show only at the end, and returns the last action of the launch."""
        context, learners, site = self._context, self._learners, self._site
        self._check_model(folder_error)
        ends = self._ends()
        self._report(ends)
        consequence = ENDINGS[ends[0]]
        return Exit(
            self._status(consequence.status),
            context.failures,
            consequence.scripts_complete and not learners.skipped,
            site.is_current,
            site.is_over,
            site.sites,
            learners.lost_state,
        )

    def _check_model(self, folder_error: str) -> None:
        context = self._context
        if folder_error and self._is_interrupted:  # A preempted job must keep the status by which it is requeued.
            context.do(Say(f"Error: {folder_error}.", "no-model-folder"))
        elif folder_error:
            context.fail("no-model-folder", folder_error)
        tokens, budget = context.tokens_of_all_shards, context.view.budget
        is_behind = tokens is not None and tokens < _LEAST_SHARE_OF_BUDGET * budget
        if is_behind and self._site.is_current and not context.seen.signals:
            text = (
                f"a shard was down when training ended, so its part of the model has only {tokens:,} of the budget's "
                f"{budget:,} tokens. Train on with a larger --max-tokens"
            )
            context.fail("shard-behind", text)

    def _ends(self) -> list[LaunchEnd]:
        """Returns the ways of ending that apply, in the order of LaunchEnd."""
        context, learners = self._context, self._learners
        if context.failures:
            return [LaunchEnd.FAILED]
        ended_by_scripts = not (context.stopping or context.spent)
        has_contributed = self._site.merged or learners.nothing_to_do or not learners.processes
        failed = [] if learners.owner.is_complete else learners.failed
        applies = {
            LaunchEnd.FILES_MISSING: self._expects_files() and learners.lack_files and not self._is_interrupted,
            LaunchEnd.LEARNER_UNFINISHED: learners.awaits_owner or (ended_by_scripts and bool(failed)),
            LaunchEnd.NOTHING_MERGED: ended_by_scripts and not (failed or has_contributed),
            LaunchEnd.INTERRUPTED: self._is_interrupted and context.stopping,
            LaunchEnd.EXPORT_INTERRUPTED: self._is_interrupted,
            LaunchEnd.STOPPED: context.stopping,
            LaunchEnd.FINISHED: True,
        }
        return [end for end in LaunchEnd if applies.get(end)]

    def _expects_files(self) -> bool:
        """Whether a script should have run to its end here. A site that came too late to train gets only the model."""
        context, learners = self._context, self._learners
        has_trained = self._site.merged or learners.must_end_script
        return (context.spent and has_trained) or (bool(learners.unpublished) and not context.stopping)

    def _report(self, ends: list[LaunchEnd]) -> None:
        context, learners = self._context, self._learners
        if LaunchEnd.LEARNER_UNFINISHED in ends:
            name = learners.owner.name if learners.awaits_owner else learners.failed[0]
            context.fail("learner-unfinished", f"{name} did not finish", name)
        if LaunchEnd.NOTHING_MERGED in ends:
            text = Advised(
                "the script ended, and none of its updates were merged",
                "; expected steps of a diloco.DiLoCoOptimizer, and close(finish=True) where the script closes it",
            )
            context.fail("nothing-merged", text, next(iter(learners.processes)))
        if LaunchEnd.FILES_MISSING in ends:
            context.fail("files-not-kept", self._about_missing_files())
        codes = {failure.code for failure in context.failures}
        if context.options.trainer and not context.options.join and codes & {"files-not-kept", "failed-after-training"}:
            context.do(Say("The same command runs the end of the script again. If that has an error, mend it first."))

    def _about_missing_files(self) -> str:
        text = "the script's folders lack its last files"
        if folder := next(filter(None, self._learners.unpublished.values()), ""):
            text += f". What it has saved is below {folder}"
        elif self._context.options.join:
            text += ". Take them from the first site"
        return text

    def _status(self, source: StatusSource) -> int:
        match source:
            case StatusSource.ERROR:
                return self._context.failure_status
            case StatusSource.SIGNAL:
                return 128 + self._context.seen.signals[0]
            case StatusSource.SUCCESS:
                return 0
