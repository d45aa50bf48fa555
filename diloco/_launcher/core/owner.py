"""Decides which learner of a site owns the script's state: its pauses, its kept objects and the code after its loop."""

from __future__ import annotations

from collections.abc import Mapping

from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Appoint, MarkFinished, Outcome, Owner, Say
from diloco._launcher.core.process import ProcessState, Supervised


class Ownership:
    """Keeps the role with one learner through its restarts, and passes it on only if that learner cannot return.

    A process has the role from its start or not at all, so the learner that takes it over must start again.
    """

    def __init__(self, context: Context, processes: Mapping[str, Supervised]) -> None:
        self._context, self._processes = context, processes
        self._owner = Owner()
        self.is_pending = False  # whether the owner's present process was started without the role
        self._has_ended = False  # whether the owner's script has run to its end
        self._has_role = False  # whether the script has one. With the lower layer, all learners run all of it.
        self._unfit: set[str] = set()  # the learners that have had the role in this launch, or have been drained
        self._errors = 0  # the owners of this launch that were given up for an error of the script's own
        self._outcome: Outcome | None = None  # of the owner's last process

    @property
    def name(self) -> str:
        return self._context.options.names[self._owner.place]

    @property
    def is_needed(self) -> bool:
        """Whether the script has a part that only the owner runs, and the owner has not run it to its end."""
        return bool(self._processes) and self._context.seen.unfinished_script and not self._has_ended

    @property
    def is_complete(self) -> bool:
        """Whether the owner has ended the script. Its loop ends only when the work of all learners is done."""
        return self._has_role and self._has_ended

    def begin(self) -> None:
        """Continues with the owner of the last launch, or with the first learner if this one has fewer learners."""
        self._owner = self._context.seen.found.owner
        if self._owner.place >= len(self._context.options.names):
            self._owner = Owner(0, self._owner.handovers + 1)
        if self._owner.handovers:
            self._context.do(Appoint(self._owner))

    def has_finished_earlier(self) -> None:
        self._has_ended = True

    def ended(self, name: str, outcome: Outcome) -> None:
        """Notes how a learner's process has ended."""
        if name == self.name and not self.is_pending:
            self._outcome, self._has_ended = outcome, outcome is Outcome.FINISHED
            self._has_role |= self._context.seen.unfinished_script
        elif name != self.name and outcome is Outcome.STOPPED:
            self._unfit.add(name)

    def advance(self) -> None:
        """Clears the mark of an unfinished script, or passes the role on, if either is due."""
        context = self._context
        if self._has_ended and context.seen.unfinished_script:  # A learner that starts late may have set it again.
            context.do(MarkFinished())
        if not self.is_needed or context.stopping or context.failures:
            return
        process = self._processes[self.name]
        is_given_up = process.state is ProcessState.FAILED
        is_drained = process.state is ProcessState.DONE and self._outcome is Outcome.STOPPED and context.full_answer
        if not (is_given_up or is_drained or process.fails_to_start):
            return
        fit = [name for name, one in self._processes.items() if one.state is not ProcessState.FAILED]
        successor = next((name for name in fit if name != self.name and name not in self._unfit), None)
        self._errors += is_given_up and self._outcome is Outcome.FAILED
        if successor and self._errors < 2:  # An error that has followed the role once would follow it to all.
            self._pass_to(successor)
        elif is_given_up:
            text = f"{self.name} was given up, and no other learner can run the script's pauses and its end"
            context.fail("learner-unfinished", text, self.name)
            context.stop(f"{self.name} failed")

    def _pass_to(self, name: str) -> None:
        context, process = self._context, self._processes[name]
        context.do(Say(f"{name} is restarted to take over the script's pauses, kept objects and end from {self.name}."))
        self._unfit.add(self.name)
        self._owner, self._outcome = Owner(context.options.names.index(name), self._owner.handovers + 1), None
        self._has_role, self.is_pending = True, process.running
        context.do(Appoint(self._owner))
        if not process.running:
            process.restart_after(0)
