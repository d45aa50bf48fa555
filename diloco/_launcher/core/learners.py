"""Decides when the learners of a site are started, restarted and asked to leave."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from diloco._base.patience import Patience
from diloco._C_light import LearnerState, Order
from diloco._launcher.core import grace
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Command, Outcome, Say
from diloco._launcher.core.owner import Ownership
from diloco._launcher.core.process import IN_A_ROW, ProcessState, Supervised
from diloco._launcher.core.ranks import CUT_SHORT, HALTED

_STEPS_PAST_BUDGET = 4  # a script that asks `optimizer.finished` has left its loop after at most two
_DRAIN_AGAIN_S = 5.0
# A failed learner's error is shown once the syncer has been silent for this long, because the same error may have ended
# the first site.
_EXPLAIN_S = 15.0


class Learners:
    def __init__(self, context: Context) -> None:
        self._context = context
        self.processes: dict[str, Supervised] = {}  # empty where the cluster starts them
        self.owner = Ownership(context, self.processes)
        self.finished: set[str] = set()
        self.drained_at: dict[str, float] = {}  # by incarnation
        self.cut_short = False  # whether a stop has ended a script that had finished training
        self.lost_state = False  # whether a stop has ended one before it had closed
        self.skipped = False  # whether one had finished in an earlier launch
        self.nothing_to_do = False  # whether a script has found its loop at the end already
        self.unpublished: dict[str, str] = {}  # `Ending.unpublished` of each learner whose script has finished
        self._earlier: dict[str, str] = {}  # by learner, the incarnation of its previous process
        self._step_at_budget: dict[str, int] = {}  # by incarnation
        self._given: set[str] = set()  # the learners whose process may have been sent trained weights
        self._repeats: Counter[str] = Counter()
        self._stopping = context.timer()
        self._patience: dict[str, Patience] = {}  # for each learner that is asked to leave

    def member(self, name: str) -> LearnerState | None:
        """Returns what the syncer knows of the learner's present process."""
        member = self._context.view.members.get(name)
        return member if member and member.incarnation != self._earlier.get(name) else None

    def is_connected(self, name: str) -> bool:
        return bool((member := self.member(name)) and member.connected)

    @property
    def running(self) -> bool:
        return any(one.active for one in self.processes.values())

    @property
    def training(self) -> bool:
        """Whether any may still train. Until the budget is spent, a script may make another learner."""
        left = [name for name in self.finished if (member := self.member(name)) and not member.connected]
        spent = self._context.spent
        return any(one.active and not (spent and one.running and name in left) for name, one in self.processes.items())

    @property
    def awaits_owner(self) -> bool:
        """Whether the owner is starting again, and needs the syncer's weights to run the end of the script."""
        if not self.owner.is_needed or self._context.stopping:
            return False
        process = self.processes[self.owner.name]
        is_new = process.running and not (process.progress or process.name in self.finished)
        return is_new or self.owner.is_pending or process.state is ProcessState.RESTARTING

    @property
    def failed(self) -> list[str]:
        return [name for name, one in self.processes.items() if one.state is ProcessState.FAILED]

    @property
    def lack_files(self) -> bool:
        """Whether an unchanged script's folders still lack its last files. The owner's replace all others."""
        if not (self._context.options.trainer and self.processes) or self.skipped:
            return False
        return bool(self.unpublished.get(self.owner.name, all(self.unpublished.values())))

    @property
    def must_end_script(self) -> bool:
        """Whether the script must run again, because an earlier launch missed the code after training."""
        return self._context.seen.found.unfinished_script and not self._context.in_pod

    def start(self) -> None:
        context, names = self._context, self._context.options.names
        if context.in_pod or not names:
            return
        self.owner.begin()
        for name in names:
            process = self.processes[name] = Supervised(name, context)
            is_owner = name == self.owner.name
            if context.spent and not is_owner:
                process.state = ProcessState.DONE
                continue
            has_trained = context.spent or name in context.seen.finished
            if has_trained and not (self.must_end_script and is_owner):
                if is_owner:
                    self.owner.has_finished_earlier()
                process.state, self.nothing_to_do, self.skipped = ProcessState.DONE, True, True
                text = f"{name} finished its training in an earlier launch, so its script is not started again."
                advice = f"To start it, remove {context.options.directory.endings} and launch again."
                context.do(Say(f"{text} {advice}", "finished-earlier"))
                continue
            if has_trained:
                context.do(Say(f"{name} runs the script again, because that has not yet run to its end."))
            self._ignore_previous_process(name)
            process.start()

    def observe(self, trained: bool) -> None:
        """Handles endings and restarts. `trained` says whether the script has ever got a round merged in this run."""
        context = self._context
        self.finished = set(context.seen.finished)
        for name, process in self.processes.items():
            if process.running and context.answer and (member := self.member(name)):
                process.note(member.step)
            if process.running and (not context.full_answer or any(context.view.steps.values())):
                self._given.add(name)
            if ending := context.seen.ended.get(name):
                self._given.discard(name)
                self.lost_state |= ending.lost_state and context.stopping
                if ending.gave_up_step and context.stopping:
                    context.do(Say(f"{name} {HALTED}."))
                if ending.outcome is Outcome.FINISHED:
                    self.unpublished[name] = ending.unpublished
                self.owner.ended(name, ending.outcome)
                self._ended(process, ending.outcome, trained)
        self.owner.advance()
        if self.owner.is_pending and not context.stopping:
            self.drain([self.owner.name])
        for name, process in self.processes.items():
            if context.stopping or self.owner.is_complete or (context.spent and not self._owes_end(name)):
                process.cancel_restart()
            elif context.spent and self.lack_files and any(one.running for one in self.processes.values()):
                pass  # Another learner may still leave the files.
            elif process.state is ProcessState.RESTARTING and context.answer and context.answer.can_seed:
                self._ignore_previous_process(name)
                process.restart_if_due()
            process.awaits_syncer.run_while(process.state is ProcessState.RESTARTING and not context.answer)
            if process.awaits_syncer.elapsed_s > _EXPLAIN_S:
                text = f"{name} is restarted only when the syncer answers"
                context.say_once((name, "waits", process.restarts), text, "restarted", log_of=name)

    def drain(self, names: Iterable[str]) -> None:
        """Asks these learners to deliver and leave. The command is repeated, since it may be lost on its way."""
        context = self._context
        for name in names:
            member = self.member(name)
            if not (context.answer and member and member.connected) or (member.delivered and context.spent):
                continue
            if context.now >= self.drained_at.get(member.incarnation, -_DRAIN_AGAIN_S) + _DRAIN_AGAIN_S:
                self.drained_at[member.incarnation] = context.now
                context.do(Command(Order.DRAIN, name))

    def drain_past_budget(self, names: Iterable[str]) -> None:
        """Ends the loop of a script that does not ask whether the budget is spent."""
        for name in names:
            if one := self.member(name):
                at_budget = self._step_at_budget.setdefault(one.incarnation, one.step)
                self.drain([name] if one.step >= at_budget + _STEPS_PAST_BUDGET else [])

    def may_hold_newest_weights(self) -> bool:
        """Whether the learners must stay because a syncer without weights may still need theirs."""
        context = self._context
        if context.full_answer and context.full_answer.has_weights:
            return False
        holders = [
            name
            for name, one in self.processes.items()
            if one.running and (name in self._given or not context.full_answer)
        ]
        return any(map(self.may_give_weights, holders))

    def may_give_weights(self, name: str) -> bool:
        """Whether this learner may still supply the weights of a syncer that has none.

        Any learner may for --stop-s. After that it must be connected, and must have trained weights if the syncer has
        lost its state.
        """
        context, member = self._context, self.member(name)
        if context.without_weights.elapsed_s < context.options.stop_s:
            return True
        needs_trained = context.full_answer and context.full_answer.awaits_weights
        return bool(member and member.connected and (any(member.outer_steps) or not needs_trained))

    def dismiss_learners(self, *, by_user: bool, reachable: bool) -> None:
        """Drains, terminates and at last kills the learners. Only a user ends a script that has finished training."""
        context = self._context
        self._stopping.run_while(context.has_deadline)
        for name, process in self.processes.items():
            finished = name in self.finished
            if not process.running or (finished and not by_user):
                continue
            is_overdue = self._is_overdue(name)
            if process.since_terminated.elapsed_s > grace.WHEN_OVERDUE_S and is_overdue:
                if process.progress and not finished:
                    self.lost_state = True
                    context.say_once((name, "killed"), f"Warning: {name} {CUT_SHORT}.", "stop-cut-short")
                process.kill()
            elif is_overdue or not (finished or (reachable and process.progress and self._can_finish_step(name))):
                process.terminate()
            else:
                self.drain([name])

    def _is_overdue(self, name: str) -> bool:
        context, member = self._context, self.member(name)
        if context.has_deadline:
            return self._stopping.elapsed_s > context.options.stop_s
        patience = self._patience.setdefault(name, Patience(context.options.stop_s))
        progress = member and (member.step, member.delivered), context.seen.activity.get(name)
        return not patience.lasts(context.now, progress, member.step_s if member else 0.0)

    def _can_finish_step(self, name: str) -> bool:
        """Whether a step fits into the deadline. Otherwise the time is better spent on storing the earlier ones."""
        context, member = self._context, self.member(name)
        return not (context.has_deadline and member and member.step_s > context.options.stop_s)

    def suspend_dismissal(self) -> None:
        """Suspends dismiss_learners(). This time does not count towards --stop-s."""
        self._stopping.pause()
        self._patience.clear()

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()

    def _owes_end(self, name: str) -> bool:
        """Whether a learner is needed for the end of the script, even if nothing is left to train."""
        return name == self.owner.name and (self.owner.is_needed or self.lack_files)

    def _ignore_previous_process(self, name: str) -> None:
        """Ignores the syncer's row for the learner's previous process, which stays until the new one joins."""
        if member := self._context.view.members.get(name):
            self._earlier[name] = member.incarnation

    def _ended(self, process: Supervised, outcome: Outcome, trained: bool) -> None:
        """Decides what follows the end of a learner's process: nothing, a restart, or a failure of the launch."""
        context, name = self._context, process.name
        is_refused, outcome = outcome is Outcome.REFUSED, Outcome.FAILED if outcome is Outcome.REFUSED else outcome
        finished, own_fault = name in self.finished, outcome in (Outcome.FAILED, Outcome.HUNG)
        takes_over = name == self.owner.name and self.owner.is_pending
        self.owner.is_pending &= not takes_over
        # A script that has failed after its loop is not repeated unasked, since it may have uploaded or appended. The
        # first site does not wait for one that has finished at another site.
        may_repeat = self._owes_end(name) and not (finished and (own_fault or context.options.join))
        if outcome is Outcome.SCRIPT_REFUSED:
            process.state = ProcessState.FAILED
            code = "learner-unfinished" if trained else "failed-before-training"
            context.fail(code, f"the script of {name} was refused", name)
            context.stop(f"the script of {name} was refused")
        elif takes_over and not context.stopping:
            process.restart_after(0)
        elif outcome in (Outcome.FINISHED, Outcome.STOPPED):
            process.state = (
                ProcessState.STOPPED if context.stopping and outcome is Outcome.STOPPED else ProcessState.DONE
            )
            may_skip = trained or (finished and context.view.has_model)
            self.nothing_to_do |= bool(may_skip and self.member(name) and not process.progress)
            if context.full_answer and not (self.member(name) or process.progress or context.stopping):
                advice = "It needs a diloco.DiLoCoOptimizer, or a launch with --trainer."
                context.do(Say(f"Warning: the script of {name} has ended without joining. {advice}", "never-joined"))
        elif outcome is Outcome.WENT_BACK:
            context.do(Say(f"The run has gone back to earlier weights, so {name} is restarted on them."))
            process.restart_after(0)
        elif process.terminated or context.seen.signals or (context.stopping and not finished):
            process.state = ProcessState.FAILED if process.killed or finished else ProcessState.STOPPED
            self.cut_short |= finished
        elif (finished or context.spent) and may_repeat and not is_refused:
            if not process.failed(outcome, patient=False) and finished:
                context.fail("failed-after-training", f"{name} {outcome} after it had finished training", name)
        elif finished or context.spent:
            why = f"{outcome} after " + ("the budget was spent" if context.spent else "it had finished training")
            process.give_up(why)
            if finished or outcome is Outcome.FAILED:
                context.fail("failed-after-training", f"{name} {why}", name)
        elif outcome is Outcome.FAILED and not trained and context.full_answer:
            process.state = ProcessState.FAILED
            context.fail("failed-before-training", f"{name} failed before the first round", name)
            context.stop(f"{name} failed")
        elif is_refused:
            process.give_up("was refused, and is not restarted because it would be refused again")
        else:
            # Without a budget, a script that always fails after its loop, before it has closed its learner, would be
            # restarted and train again for ever.
            self._repeats[name] += bool(own_fault and process.progress and not context.view.budget)
            if self._repeats[name] > IN_A_ROW and context.options.max_restarts is None:
                process.give_up(f"{outcome} again after {IN_A_ROW} restarts, and only --max-restarts allows more")
            else:
                process.failed(outcome, patient=trained or not context.full_answer)
