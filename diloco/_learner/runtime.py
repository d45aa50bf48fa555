"""What a learner does from start to end: it recovers or resumes, crosses step boundaries, grows, and closes."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from diloco._base.config import launched
from diloco._base.errors import logger, name_list
from diloco._base.launch import this_launch
from diloco._base.light import light
from diloco._base.patience import RECOVERY_S
from diloco._base.rank_reports import Event, report
from diloco._checkpoint.run_directory import of_this_learner
from diloco._learner import exit
from diloco._learner.closing import Closing
from diloco._learner.data import unattached
from diloco._learner.inner_step import InnerStep
from diloco._learner.late_load import LateLoads
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.goodput import Activity
from diloco._learner.pinned import Pinned
from diloco._learner.placement import DevicePlacement, RingOptions
from diloco._learner.recovery.donor import Donor
from diloco._learner.recovery.keeper import LastCopyKeeper, SiteCopyKeeper
from diloco._learner.recovery.load import Replay, load, wait_for_weights
from diloco._learner.recovery.positions import continue_loaders
from diloco._learner.recovery.recover import check_serialisable, recover
from diloco._learner.recovery.save import Copies, account_of_rank, save, save_together
from diloco._learner.script import ScriptReporter
from diloco._learner.starting_over import StartingOver
from diloco._learner.template.writer import leave_template
from diloco._model.claimed import refuse_claimed
from diloco._model.dtensor import is_sharded
from diloco._model.optim.scaling import NEUTRAL
from diloco._model.parameters import Parameter
from diloco._model.state.state import Recovery, Stateful
from diloco._model.values.masters import Masters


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
    """Runs a learner's steps, recovery and checkpoints, by calling its parts in the right order.

    `Learner` is its public interface, and `DiLoCoOptimizer` calls it directly.

    Attributes:
        completed_sync: Whether the last step has completed a sync, which is as many adoptions as there are fragments.
            Checks that walk over the whole model run only then.
        is_mid_step: Whether the optimizer has made a step that is not yet counted. SIGTERM waits for that.
        expects_steps: Whether the script is sure to train after recover(). If not, the warning about a missing donor is
            held back until the first step.
        may_lack_weights: Whether a launched script has limited its wait for the global weights, so that its first step
            may come before them.
    """

    def __init__(self, context: LearnerContext, donor: Donor | None = None, ring: RingOptions | None = None) -> None:
        session, replica = context.session, context.replica
        self.context, self.session, self.replica, self.donor = context, session, replica, donor
        self.loads = LateLoads(session, replica)
        self.closing = Closing(context, self.loads)
        if donor and (run := of_this_learner()):
            if run.is_of_a_joined_site:
                self.closing.keeper = SiteCopyKeeper(session, replica, donor, run)
            elif this_launch().site and "," in session.syncer:  # Other sites may come to host shards.
                self.closing.keeper = LastCopyKeeper(session, replica, run)
        self.completed_sync = self.is_mid_step = self.may_lack_weights = self.loop_raises_drained = False
        self.drained: Drained | None = None
        self.starting_over, self.expects_steps = StartingOver(session, replica.state), True
        self._script = ScriptReporter(session, replica.state)
        self._pinned = None
        if context.uploader:
            self._pinned = Pinned(session, replica.parameters, context.uploader)
            replica.weights.after_global = self._pinned.restore
        self._placement = DevicePlacement(session, replica, ring)
        self.inner_step = InnerStep(
            lambda: NEUTRAL if session.closed else session.native.inner_scale(),
            lambda *traits: None if session.closed else session.native.report_optimizer(*traits),
        )
        self._views = [parameter for parameter in replica.parameters if parameter.real is not parameter.tensor]
        self.copies = Copies.WITH_THE_MODEL  # in the states that it saves
        self._scheduled_tokens = 0
        self._adopted_in_sync = self._fragments = 0
        self._has_trained = False
        self._state_warning = ""  # the warning of recover() about a missing donor, until it is logged
        # the parameters that a replayed step has reset, which the next real step reports
        self._pending_resets: list[Tensor] = []

    def attach(self, optimizer: Optimizer, masters: Masters = None) -> None:
        """Gives the learner its inner optimizer, whose state it then stores, donates and scales."""
        if not isinstance(optimizer, Optimizer):
            raise TypeError(f"optimizer: expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
        self.replica.state.optimizer = optimizer
        self.replica.weights.attach(optimizer, masters)
        self._script.attach(optimizer)
        self.starting_over.note_optimizer(optimizer)
        self.find_optimizers()

    def find_optimizers(self) -> None:
        """Tells the syncer of the attached optimizer, or else of those in the process that train the model."""
        if self.session.syncer:
            tensors = [parameter.in_model for parameter in self.replica.parameters]
            self.inner_step.find(tensors, self.replica.state.optimizer)

    def before_update(self) -> None:
        """Applies the syncer's newest scale for the learning rate and the momenta. Call it before the inner step."""
        steps = self.session.progress.steps
        if self._pinned and self._pinned.is_due:
            self._pinned.before_step()
        if steps == 0:  # A scheduler may have been made since the optimizer was attached.
            self.inner_step.report()
        if steps < light.EARLY_STEPS:  # Later, one step's delay does not matter.
            self.inner_step.prepare()

    def scheduled_tokens(self) -> tuple[int, int]:
        """Returns the highest token count of the run that has been seen here, and the budget. The count never falls."""
        tokens, budget = self.session.budget()
        self._scheduled_tokens = max(self._scheduled_tokens, tokens)
        return self._scheduled_tokens, budget

    def resumed(self, step: int) -> None:
        """Notes that a framework has loaded the optimizer's state from its own checkpoint of that step."""
        self.replica.state.resumed_at = step
        self.session.progress.before.steps = step - self.session.progress.steps
        if step:
            self.starting_over.dismiss()

    def add(self, parameters: list[Parameter]) -> None:
        """Adds parameters to the synchronised ones while the run goes on."""
        if not parameters:
            return
        self.session.check_process()
        self.replica.weights.check_open("add_parameters()")
        self.session.native.grow([p.given() for p in parameters])
        self.session.write_log()
        self.replica.parameters += parameters
        self._views += [parameter for parameter in parameters if parameter.real is not parameter.tensor]
        self.replica.watch.add(parameters)
        if self.session.progress.steps:
            leave_template(self.session, self.replica, self.context.uploader)

    def step(self, tokens: int, lr: float) -> StepResult:
        """Crosses a step boundary: it counts the step, stages due pseudo-gradients and adopts new versions.

        It raises Drained if the learner was asked to leave. It runs with cold CPU caches, so keep it short.
        """
        start = time.perf_counter()
        self._placement.refuse_graph_capture()
        if self.session.progress.steps == 0:
            self._before_first_step()
        self._report_step()
        self._accept_step(tokens)
        has_news, adopted = True, 1  # If the boundary raises, assume that it has logged and adopted.
        device_wait_s = 0.0  # The wait for the training's own kernels is not counted as overhead.
        try:
            try:
                done = self.context.boundary(tokens, lr, self._while_held)
                adopted, reset, has_news, island_tokens, leave_within_s, device_wait_s = done
            finally:
                self.replica.weights.after_boundary(adopted=adopted > 0)
            self._after_boundary(adopted, island_tokens)
            self._offer_and_store_state(has_news)
        finally:
            if has_news:
                self.session.write_log()
            self.context.timing.called(time.perf_counter() - start - device_wait_s)
        self._check_model(adopted)
        if self._pinned and self.replica.state.optimizer is not None and not self.replica.weights.replays:
            self._pinned.after_step(adopted=adopted > 0, completed_sync=self.completed_sync)
        self.inner_step.prepare()
        if leave_within_s > 0.0:
            self.drained = self._leave_on_request(leave_within_s)
            if not self.loop_raises_drained:
                raise self.drained
        self._end_step()
        return StepResult(adopted, self._to_reset(reset))

    def deliver(self, within_s: float) -> bool:
        """Follows a request to leave, or else waits until this learner's updates are merged."""
        if leave_within_s := self.session.native.asked_to_finish():
            raise self._leave_on_request(leave_within_s)
        if self._pinned:
            self._pinned.skip_comparison()
        return self.closing.deliver(within_s)

    @contextmanager
    def showing_global(self) -> Iterator[None]:
        with self.session.doing(Activity.EVALUATING), self.replica.weights.showing_global():
            yield

    def donate_between_steps(self) -> bool:
        """Answers a request for state while the training pauses, and returns False if it has none to answer."""
        if self.donor is None or self.donor.pool.divided or not self.session.native.wanted_objects():
            return False
        self.donor.answer(self.session.progress.total_steps())
        return True

    def _end_step(self) -> None:
        """Acts on a SIGTERM that has come during the step, and lets a later one act at once."""
        self.is_mid_step = False
        if exit.after_step is not None:
            exit.after_step()

    def _before_first_step(self) -> None:
        session = self.session
        refuse_claimed(parameter.in_model for parameter in self.replica.parameters)
        report(Event.TRAINS, session)
        self._placement.warn_of_idle_gpus()
        if session.syncer and not session.closed:
            if self.may_lack_weights:
                self._complete_weights()
            self.find_optimizers()
            leave_template(session, self.replica, self.context.uploader)

    def _complete_weights(self) -> None:
        """Waits for the run's weights if the first step has come before them, and then drops that step's update."""
        session = self.session
        if session.ranks.of_leader(session.ever_adopted):
            return
        self._end_step()
        with self.context.adopting():
            wait_for_weights(self.context, RECOVERY_S)
        self.replica.weights.take_global()
        self.loads.accept()
        text = "its first step came before the global weights, so that update is dropped. Leave out join_timeout_s"
        session.warn("work-dropped", text)

    def _report_step(self) -> None:
        """Tells the syncer and the loaders of the step. Steps that are replayed from a checkpoint have no data."""
        session = self.session
        is_urgent = not self.replica.weights.replays and self.inner_step.count()
        if is_urgent or self.completed_sync or self._needs_early_report():
            self.inner_step.report(recount=self.completed_sync)
        self.replica.watch.look()
        if self.replica.weights.replays:
            return
        self.context.telemetry.report_batches(self._serve_late_learners)
        if not self._has_trained:
            has_loader, restarted = bool(session.readers.attached), session.progress.trained_before > 0
            unattached.check_first_step(has_loader=has_loader, restarted=restarted and launched())
            self._has_trained = True
            self._warn_of_state()
        if self.starting_over.tokens:
            self.starting_over.check_step()
        session.readers.after_step()

    def _needs_early_report(self) -> bool:
        """The preset's early phase needs every step's learning rate. Otherwise the powers of two show a warm-up."""
        session, steps = self.session, self.session.progress.steps
        return (
            steps <= light.EARLY_STEPS
            and bool(session.syncer)
            and (steps.bit_count() <= 1 or session.native.is_fitted())
        )

    def _warn_of_state(self) -> None:
        if self._state_warning:
            self.session.warn("no-donor", self._state_warning)
            self._state_warning = ""

    def _accept_step(self, tokens: int) -> None:
        """Makes sure that the parameters hold the trained weights, and counts the step."""
        session, weights, state = self.session, self.replica.weights, self.replica.state
        for parameter in self._views:
            parameter.follow()
        if self.loads.due:
            weights.check_open("step()")
            self.loads.before_boundary()
        weights.before_boundary()
        self._placement.follow()
        self.loads.stepped()
        session.progress.steps += 1
        if state.waiting and not weights.replays:
            state.load_waiting(session.warn)
        if session.ranks.island is None:
            session.progress.recent.append(tokens)
        else:
            session.ranks.island.before_boundary()

    def _serve_late_learners(self) -> None:
        """A learner that this one waits for may itself be waiting for this one's optimizer state."""
        if self.donor is not None:
            self.donor.answer(self.session.progress.total_steps() + 1)

    def _while_held(self) -> None:
        """Serves donor requests while the step waits in lockstep, because the awaited learner may be recovering."""
        self._end_step()
        self.session.write_log()
        if self.donor is not None and self.session.native.wanted_objects():
            self.donor.answer_while_held(self.session.progress.total_steps())

    def _after_boundary(self, adopted: int, island_tokens: int) -> None:
        self.loads.after_boundary(adopted=adopted > 0)
        self.context.telemetry.weights_changed()
        if (island := self.session.ranks.island) is not None:
            self.session.progress.recent.append(island_tokens)
            island.after_boundary()
        if self._script.is_due and not self.replica.weights.replays:
            self._script.after_step()

    def _offer_and_store_state(self, has_news: bool) -> None:
        """Serves requests for optimizer state, and writes the checkpoints that are due."""
        donor, closing = self.donor, self.closing
        if donor is not None and (has_news or donor.kept or donor.pool.active):
            donor.after_step(self.session.progress.total_steps(), partial(account_of_rank, self.session))
        if closing.keeper is not None:
            closing.keeper.after_step(closing.checkpointer)
        if closing.checkpointer is not None:
            closing.checkpointer.after_step()

    def _check_model(self, adopted: int) -> None:
        """Looks for changes to the model once in each sync."""
        self._adopted_in_sync += adopted
        self.completed_sync = adopted > 0 and self._adopted_in_sync >= self._fragments
        if self.completed_sync:
            self._meet_run_late()
            self._adopted_in_sync, self._fragments = 0, len(self.session.native.stats()["versions"])
            self.replica.watch.look_at_all()
            self.replica.untrained.after_sync(self.session.warn)

    def _meet_run_late(self) -> None:
        """Compares the frozen tensors of a learner that began before its syncer answered. Only rank 0 has the run's."""
        session, frozen = self.session, self.replica.untrained.frozen
        if not frozen.has_met_run and session.ranks.rank == 0 and (of_run := session.fixed_of_run()) is not None:
            frozen.meet_run(of_run, may_write=session.ranks.size == 1)

    def _leave_on_request(self, within_s: float) -> Drained:
        if not self.closing.budget_is_spent():
            report(Event.STOPPED, self.session)
        self.closing.leave(within_s)
        who = "diloco launch or `diloco ctl drain`" if launched() else "`diloco ctl drain`"
        who += " or SIGTERM to another rank" if self.session.ranks.size > 1 else ""
        self.session.warn("left-on-request", f"has left the run, as {who} asked")
        return Drained(self.session.learner_id)

    def _to_reset(self, refused: list[int]) -> list[Tensor]:
        """Returns the parameters whose optimizer state is stale. `refused` has their native indices."""
        tensors, self._pending_resets = self._pending_resets, []
        if refused:
            self.loads.put_back()
            if self.donor is not None:
                self.donor.note_reset()
            tensors += [self.replica.parameters[at].tensor for at in self.replica.anchors.parameters_among(refused)]
        return tensors

    def state_dict(self) -> dict[str, Any]:
        return save(self.session, self.replica, self.copies) | self._saved_buffers()

    def _saved_buffers(self) -> dict[str, Any]:
        """Returns the checkpoint's entry with the synchronised buffers that are not sharded."""
        replica = self.replica
        shared = {buffer for buffer, _ in replica.anchors.of_buffers() if not is_sharded(buffer.tensor)}
        if not shared or self.copies is Copies.NONE:
            return {}
        with replica.weights.trained():
            return {"buffers": {buffer.name: values for buffer, values in replica.buffers.copies() if buffer in shared}}

    def _load_buffers(self, saved: Mapping[str, Tensor]) -> None:
        """Loads the saved buffers, and gives the others their global values."""
        replica = self.replica
        values = [(buffer, saved.get(buffer.name, anchor), anchor) for buffer, anchor in replica.anchors.of_buffers()]
        replica.buffers.put((buffer, own if own.shape == anchor.shape else anchor) for buffer, own, anchor in values)

    def state_together(self, pending_tokens: int, full: bool) -> dict[str, Any]:
        return save_together(self.session, self.replica, pending_tokens, self.copies, full=full)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        context, session, buffers = self.context, self.session, {}
        self.starting_over.dismiss()
        if isinstance(state_dict, dict):  # load() refuses anything else
            state_dict = dict(state_dict)
            buffers = state_dict.pop("buffers", {})
        with context.adopting():
            replay = load(context, state_dict)
        self.replica.state.loaded_at = int(replay.account["steps"])
        if "weights" in state_dict and session.ranks.of_leader(session.has_global_weights):
            versions = session.ranks.of_leader(lambda: [list(one) for one in session.native.stats()["versions"]])
            self._load_buffers(buffers if versions == replay.account["versions"] else {})
            self.loads.accept()
        self._replay(replay)
        self.loads.expect_load()

    def recover(
        self,
        shared: Mapping[str, Stateful],
        own: Mapping[str, Stateful],
        snapshot: Path | None,
        patience_s: float | None,
    ) -> Recovery:
        """Carries out `Learner.recover()`. All ranks of an island call it together."""
        context, session, closing, timing = self.context, self.session, self.closing, self.context.timing
        for name, holder in [*shared.items(), *own.items()]:
            check_serialisable(name, holder)
        self.replica.state.hold(shared, own)
        start = time.perf_counter() - timing.blocked_s
        try:
            self.loads.settle()
            with context.adopting():
                recovered = recover(context, snapshot, patience_s)
                result, replay, closing.at_close, closing.checkpointer, self._state_warning = recovered
            if self.expects_steps:
                self._warn_of_state()
            self.loads.accept()
            if replay is not None:
                self._replay(replay)
        finally:
            self.replica.weights.rewritten()
        self.loads.expect_load()
        continue_loaders(session, self.replica.state.own)
        timing.recovered(time.perf_counter() - timing.blocked_s - start)
        if result.source != "fresh" or result.step:
            session.progress.before.steps = result.step - session.progress.steps
            whose = name_list(result.learners)
            logger.info("[%s] recovered at step %d (%s: %s)", session.learner_id, result.step, result.source, whose)
        return self.starting_over.watch(result)

    def _replay(self, replay: Replay) -> None:
        """Counts the steps of restored unmerged work once more, without training, so that this work gets merged."""
        session = self.session
        self.replica.weights.rewritten()
        with self.replica.weights.replaying():
            for tokens in replay.steps:
                self._pending_resets = self.step(tokens if session.ranks.rank == 0 else 0, 0.0).reset
        uncounted = session.native.tokens_under_way(session.write_log)
        now = session.native.stats()
        session.progress.before.steps = int(replay.account["steps"]) - now["steps"]
        session.progress.before.tokens = int(replay.account["tokens"]) - now["tokens"] - uncounted
