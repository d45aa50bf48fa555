"""What a learner does in its life: recovers or resumes, crosses step boundaries, grows, and closes."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from diloco._data import unattached
from diloco._dist.dtensor import is_sharded
from diloco._errors import logger, name_list
from diloco._forms.learner import leave_form
from diloco._learner import exit
from diloco._learner.closing import Closing
from diloco._learner.constants import Constants
from diloco._learner.context import LearnerContext
from diloco._learner.late_load import LateLoads
from diloco._learner.placement import Placement, RingOptions
from diloco._learner.script import Script
from diloco._learner.starting_over import warn_if_starting_over
from diloco._light import light
from diloco._optim.traits import Traits
from diloco._rank_reports import report
from diloco._run_directory import of_this_learner
from diloco._values.masters import Masters
from diloco.config import launched
from diloco.integrations._claimed import refuse_claimed
from diloco.parameters import Parameter
from diloco.recovery.giver import Giver
from diloco.recovery.keeper import Keeper
from diloco.recovery.load import Replay, load
from diloco.recovery.positions import continue_loaders
from diloco.recovery.recover import check_travels, recover
from diloco.recovery.save import account_of_rank, save, save_together
from diloco.recovery.state import Recovery, Stateful


class StepResult(NamedTuple):
    """The result of `Learner.step()`.

    Attributes:
        adopted: The number of fragments that were adopted.
        reset: The parameters whose optimizer state you must reset, because a contribution was rejected.
    """

    adopted: int
    reset: list[Tensor]


class Drained(SystemExit):
    """Raised by `step()` after a drain request: `diloco ctl drain`, or SIGTERM on another rank of the island.

    The learner has tried to send its remaining updates, has logged any failure, and is closed. This is a SystemExit
    with status 0.
    """

    def __init__(self, learner_id: str) -> None:
        super().__init__(0)
        self.learner_id = learner_id

    def __str__(self) -> str:
        return f"learner '{self.learner_id}' was asked to leave the run"


class Runtime:
    """Learner is its public face, and DiLoCoOptimizer drives it directly. It has no giver without a syncer."""

    def __init__(
        self,
        context: LearnerContext,
        giver: Giver | None = None,
        constants: Constants | None = None,
        ring: RingOptions | None = None,
    ) -> None:
        self.loads = LateLoads(context)
        self.context, self.giver, self.closing = context, giver, Closing(context, self.loads)
        if giver and (run := of_this_learner()) and run.is_of_a_joined_site:
            self.closing.keeper = Keeper(context, giver, run)
        self._script, self._constants = Script(context), constants
        self.came_round = False  # at the last step
        self.tokens_to_repeat = 0  # of earlier lives, until the script shows that it knows where it was
        self._views = [parameter for parameter in context.parameters if parameter.real is not parameter.tensor]
        self._adopted = self._fragments = 0  # adoptions since all places were looked at; how many make a round
        self._has_trained = False
        self._placement = Placement(context, ring)
        self._carried: list[Tensor] = []  # resets that resuming brought, for the next step to tell
        self._traits: Traits | None = None  # from the first step on, if there is a syncer

    def attach(self, optimizer: Optimizer, masters: Masters = None) -> None:
        if not isinstance(optimizer, Optimizer):
            raise TypeError(f"optimizer: expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
        self.context.state.optimizer = optimizer
        self.context.weights.attach(optimizer, masters)
        self._script.attach(optimizer)

    def resumed(self, step: int) -> None:
        """A framework has loaded the optimizer's state from its own checkpoint of that step."""
        self.context.state.resumed_at = step
        self.context.before.steps = step - self.context.steps
        if step:
            self.tokens_to_repeat = 0

    def add(self, parameters: list[Parameter]) -> None:
        if not parameters:
            return
        context = self.context
        context.check_process()
        context.weights.check_open("add_parameters()")
        context.native.grow([p.given() for p in parameters])
        context.write_log()
        context.parameters += parameters
        self._views += [parameter for parameter in parameters if parameter.real is not parameter.tensor]
        context.watch.add(parameters)
        if context.steps:
            leave_form(context)

    def _before_first_step(self) -> None:
        context = self.context
        tensors = [parameter.in_model for parameter in context.parameters]
        refuse_claimed(tensors)
        report("trains", context)
        if context.syncer and not context.closed:
            self._traits = Traits(tensors, context.state.optimizer)
            leave_form(context)

    def _before_first_own_step(self) -> None:
        """The steps of a checkpoint or a snapshot may have been replayed by now."""
        context, self._has_trained = self.context, True
        has_loader = bool(context.readers)
        unattached.at_first_step(context.learner_id, has_loader=has_loader, restarted=context.trained_before > 0)
        if self.tokens_to_repeat:
            warn_if_starting_over(context, self.tokens_to_repeat)

    def step(self, tokens: int, lr: float) -> StepResult:
        context = self.context
        start = time.perf_counter()
        news, adopted = True, 1  # log lines, or somebody wants state; a boundary that raises may have adopted, too
        if self._placement.capturing is not None and self._placement.capturing():
            raise RuntimeError(
                "step() is being captured into a graph, whose replays would never synchronise. Capture the inner "
                "optimizer's step, and call diloco.Learner.step() after each replay"
            )
        if context.steps == 0:
            self._before_first_step()
        # The early phase needs the rate of every step. Later, once per sync is enough.
        if (self.came_round or context.steps <= light.EARLY_STEPS) and self._traits is not None and not context.closed:
            context.native.report_optimizer(*self._traits.report())
        step_wait_s = 0.0  # for the training's own work on its device, which is no time of ours
        # All of this runs with a cold cache, after a step of training: it costs ten times what it seems to.
        context.watch.look()
        if (
            context.first_inputs.active
            and not context.weights.replays
            and (digest := context.first_inputs.after_step())
        ):
            context.native.report_batches(digest)
        if not context.weights.replays:
            if not self._has_trained:
                self._before_first_own_step()
            for reader in list(context.readers.values()):
                reader.after_step()
        for parameter in self._views:
            parameter.follow()
        if self.loads.due:
            context.weights.check_open("step()")
            self.loads.before_boundary()
        context.weights.before_boundary()
        self._placement.follow()
        self.loads.stepped()
        context.steps += 1
        if context.state.waiting and not context.weights.replays:
            context.state.load_waiting(context.warn)
        if context.island is None:
            context.recent.append(tokens)
        else:
            context.island.before_boundary()
        try:
            try:
                done = context.boundary(tokens, lr, self._while_held)
                adopted, reset, news, counted, leave_within_s, step_wait_s = done
            finally:
                context.weights.after_boundary(adopted=adopted > 0)
            self.loads.after_boundary(adopted=adopted > 0)
            context.date_figures()
            if context.island is not None:
                context.recent.append(counted)
                context.island.after_boundary()
            if self.giver is not None and (news or self.giver.kept or self.giver.pool.active):
                self.giver.after_step(context.total_steps(), lambda settled: account_of_rank(context, settled))
            if self.closing.keeper is not None:
                self.closing.keeper.after_step(self.closing.checkpointer)
            if self.closing.checkpointer is not None:
                self.closing.checkpointer.after_step()
            if self._script.is_due and not context.weights.replays:
                self._script.after_step()
        finally:
            if news:
                context.write_log()
            context.timing.called(time.perf_counter() - start - step_wait_s)
        self.came_round = adopted > 0 and self._comes_round(adopted)
        if adopted and self._constants is not None and self._constants.is_open:
            self._constants.after_adoption(context)
        if self.came_round:
            context.watch.look_at_all()
            context.untrained.came_round(context.warn)
        if leave_within_s > 0.0:
            if not self.closing.sees_the_end():
                report("stopped", context)
            self.closing.leave(leave_within_s)
            who = "diloco launch or `diloco ctl drain`" if launched() else "`diloco ctl drain`"
            who += " or SIGTERM to another rank" if context.ranks > 1 else ""
            context.warn("left-on-request", f"has left the run, as {who} asked")
            raise Drained(context.learner_id)
        if exit.after_step is not None:
            exit.after_step()
        carried, self._carried = self._carried, []
        if reset:
            self.loads.put_back()
            if self.giver is not None:
                self.giver.note_reset()
            carried += [context.parameters[index].tensor for index in context.parameters_among(reset)]
        return StepResult(adopted, carried)

    def _while_held(self) -> None:
        """In lockstep, who asks for state may be who is waited for."""
        self.context.write_log()
        if self.giver is not None and self.context.native.wanted_parcels():
            self.giver.answer_while_held(self.context.total_steps())

    def _comes_round(self, adopted: int) -> bool:
        """True when as many fragments have been adopted as there are: what walks over the whole model belongs there,
        and not into every step that adopts something."""
        self._adopted += adopted
        if self._adopted < self._fragments:
            return False
        self._adopted, self._fragments = 0, len(self.context.native.stats()["versions"])
        return True

    def state_dict(self) -> dict[str, Any]:
        return save(self.context) | self._saved_buffers()

    def _saved_buffers(self) -> dict[str, Any]:
        """Those that this rank has whole."""
        context = self.context
        shared = {buffer for buffer, _ in context.buffer_anchors() if not is_sharded(buffer.tensor)}
        if not shared:
            return {}
        with context.weights.trained():
            return {"buffers": {buffer.name: values for buffer, values in context.buffers.copies() if buffer in shared}}

    def _load_buffers(self, saved: Mapping[str, Tensor]) -> None:
        """Those that are not `saved` get their global values."""
        values = [(buffer, saved.get(buffer.name, anchor), anchor) for buffer, anchor in self.context.buffer_anchors()]
        self.context.buffers.put(
            (buffer, own if own.shape == anchor.shape else anchor) for buffer, own, anchor in values
        )

    def state_together(self, pending_tokens: int, full: bool) -> dict[str, Any]:
        return save_together(self.context, pending_tokens, full=full)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        context, buffers = self.context, {}
        self.tokens_to_repeat = 0
        if isinstance(state_dict, dict):  # load() refuses anything else
            state_dict = dict(state_dict)
            buffers = state_dict.pop("buffers", {})
        with context.adopting():
            replay = load(context, state_dict)
        restored = "weights" in state_dict and context.of_leader(context.has_global_weights)
        if restored:
            versions = context.of_leader(lambda: [list(version) for version in context.native.stats()["versions"]])
            self._load_buffers(buffers if versions == replay.account["versions"] else {})
            self.loads.accept()
        self._replay(replay)
        self.loads.due = True

    def recover(
        self, shared: Mapping[str, Stateful], own: Mapping[str, Stateful], snapshot: Path | None, patience_s: float
    ) -> Recovery:
        context, timing = self.context, self.context.timing
        for name, holder in [*shared.items(), *own.items()]:
            check_travels(name, holder)
        context.state.hold(shared, own)
        start = time.perf_counter() - timing.blocked_s
        try:
            self.loads.settle()
            with context.adopting():
                result, replay, self.closing.at_close, self.closing.checkpointer = recover(
                    context, snapshot, patience_s
                )
            if self._constants is not None:
                self._constants.look(context, for_the_last_time=False)
            self.loads.accept()
            if replay is not None:
                self._replay(replay)
        finally:
            context.weights.rewritten()
        self.loads.due = True
        continue_loaders(context)
        timing.recovered(time.perf_counter() - timing.blocked_s - start)
        if result.source != "fresh":
            self.tokens_to_repeat = 0
            context.before.steps = result.step - context.steps
            whose = name_list(result.learners)
            logger.info("[%s] recovered at step %d (%s: %s)", context.learner_id, result.step, result.source, whose)
        return result

    def _replay(self, replay: Replay) -> None:
        context = self.context
        context.weights.rewritten()
        with context.weights.replaying():
            for tokens in replay.steps:
                self._carried = self.step(tokens if context.rank == 0 else 0, 0.0).reset
        uncounted = context.native.tokens_under_way(context.write_log)
        now = context.native.stats()
        context.before.steps = int(replay.account["steps"]) - now["steps"]
        context.before.tokens = int(replay.account["tokens"]) - now["tokens"] - uncounted
