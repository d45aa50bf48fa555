"""The interface of a learner for loops and integrations, for all that `DiLoCoOptimizer` does not offer publicly."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import Any, Protocol

from torch import nn

from diloco._base.around import around
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._base.run_state import RunState
from diloco._learner.parts.ranks import Ranks as Ranks
from diloco._learner.parts.trained import earlier_tokens
from diloco._learner.recovery.save import Copies as Copies
from diloco._model.dtensor import reshard
from diloco._model.state.state import FrameworkState as FrameworkState
from diloco._model.state.state import Recovery as Recovery
from diloco._model.state.state import Stateful as Stateful
from diloco.learner import Learner, runtime_of


class Wrapper(Protocol):
    """What a loop needs of a `DiLoCoOptimizer`."""

    @property
    def learner(self) -> Learner: ...
    @property
    def param_groups(self) -> list[dict[str, Any]]: ...
    def global_weights(self) -> AbstractContextManager[None]: ...
    def close(self, flush_s: float | None = None, *, finish: bool = False) -> None: ...


class LearnerHandle:
    """Gives an integration access to the learner of an optimizer. It has no state, so make one where you need it.

    Attributes:
        learner_id: The learner's name in the run.
        ranks: Exchanges values among the learner's processes.
    """

    def __init__(self, optimizer: Wrapper) -> None:
        self.learner, self._runtime = optimizer.learner, runtime_of(optimizer.learner)
        self._session, self._state = self._runtime.session, self._runtime.replica.state
        self.learner_id, self.ranks = self._session.learner_id, self._session.ranks

    # ---- this learner ----

    @property
    def closed(self) -> bool:
        return self._session.closed

    @property
    def steps(self) -> int:
        """The steps that this process has made."""
        return self._session.progress.steps

    @property
    def mean_step_s(self) -> float:
        return self._session.progress.mean_step_s()

    def deliver(self, within_s: float | None = None) -> bool:
        """Waits until its updates are merged, and takes the global weights. All ranks call it together.

        It may train on after that. Returns False if it has given up, and raises Drained if it was asked to leave.
        """
        if isinstance(model := self._runtime.replica.model, nn.Module):
            reshard(model)
        return self._runtime.deliver(within_s or WHILE_PROGRESSING_S)

    def defer_drained(self) -> None:
        """Lets step() return although the learner has left on request. The caller must raise `drained` later."""
        self._runtime.loop_raises_drained = True

    @property
    def drained(self) -> SystemExit | None:
        return self._runtime.drained

    @property
    def has_trained_before(self) -> bool:
        """Whether recovery has found that an earlier process has trained under this learner's id."""
        return self._session.progress.trained_before > 0

    def warn(self, code: str, text: str) -> None:
        self._session.warn(code, text)

    def warn_only_while(self, muted: str, applies: Callable[[], bool]) -> None:
        """Drops the learner's own warnings with the code `muted` whenever `applies` returns False."""
        around(self._session, "warn", lambda warn, code, text: (code != muted or applies()) and warn(code, text))

    def describe(self, setting: str, value: str) -> None:
        """Adds a setting of the script to those that the run compares among learners and with the last start."""
        self._session.described[setting] = value

    def show_local_weights(self, shows: bool) -> None:
        """Chooses whether the next `global_weights()` leaves the learner's own weights in the model."""
        self._runtime.replica.weights.shows_local = shows

    # ---- the run ----

    def budget(self) -> tuple[int, int]:
        """Returns the run's tokens, and its budget or 0. Lost work lowers the tokens."""
        return self._session.budget()

    def scheduled_tokens(self) -> tuple[int, int]:
        """Is like budget(), but the tokens never decrease."""
        return self._runtime.scheduled_tokens()

    def versions(self) -> list[Any]:
        """Returns the version of each fragment that the learner has adopted. Other ranks than 0 get none."""
        return list(self._session.native.stats()["versions"]) if self.ranks.rank == 0 else []

    def run_state(self, *, in_detail: bool = False) -> RunState:
        """Asks the shards for their typed state. Raises ConnectionError if one does not answer."""
        return self._session.run_state(in_detail=in_detail)

    def stop_early(self) -> None:
        """Tells all learners that the script has ended the run. It does not wait, and only rank 0's call counts."""
        self._session.native.stop_early()

    def has_stopped_early(self) -> bool:
        """Returns whether the syncer has told of any learner's stop_early(). Only rank 0 knows."""
        return self._session.native.has_stopped_early()

    def steps_of_run(self) -> int:
        """Asks the syncer for the steps of all learners that count as trained."""
        return sum(one.counted_steps for one in self.run_state().totals.values())

    def own_steps_of_run(self) -> int:
        """Like `steps_of_run`, but only those that were made under this learner's id. It is 0 without an answer."""
        with suppress(ConnectionError, KeyError):
            return self.run_state().totals[self.learner_id].counted_steps
        return 0

    def earlier_tokens(self) -> int:
        """Asks the syncer for the tokens of earlier processes under this learner's id. All ranks call it together."""
        return self.ranks.of_leader(lambda: earlier_tokens(self._session))

    def donate(self) -> bool:
        """Answers a request for optimizer state while training pauses. Returns False if it has none to answer."""
        return self._runtime.donate_between_steps()

    def keep_final_buffers(self) -> Callable[[], None]:
        """Returns a function that undoes what later forward passes do to the buffers, if the learner has closed."""
        buffers = self._runtime.replica.buffers
        return partial(buffers.put, buffers.copies()) if self.closed else lambda: None

    # ---- recovery and checkpoints ----

    def follow_run(self) -> None:
        """Declares that the run's progress drives every learner's schedule and end. Call it before recovery.

        Then a restart repeats no schedule, a learner may have no step left to make, and none waits for another before
        its first step.
        """
        self._runtime.starting_over.dismiss()
        self._runtime.expects_steps, self._state.donors_will_step = False, True

    def resume_at(self, step: int, shared: Mapping[str, Stateful] | None = None, *, of_run: bool = False) -> None:
        """Notes that the framework has loaded the optimizer's state from its own checkpoint of that step.

        If it has loaded the `shared` objects too, the learner offers them to others. A step `of_run` cannot be compared
        with those of the learner's stored states, so it outdates none.
        """
        self._runtime.resumed(step)
        self._state.counts_all_learners = of_run
        if shared is not None:
            self._state.shared = shared

    def framework_states(self) -> dict[str, FrameworkState]:
        """Returns those of the `own` objects of `recover()` that an integration has added."""
        return {name: one for name, one in self._state.own.items() if isinstance(one, FrameworkState)}

    def save_framework_states(self) -> None:
        if not self.closed:
            self.save_own(self.framework_states())

    def save_own(self, names: Collection[str]) -> None:
        """Stores these `own` objects at once, so that a kill cannot outdate them. All ranks call it together."""
        if names and (checkpointer := self._runtime.closing.checkpointer):
            checkpointer.save_own(names, wait=True)

    def save_with(self, copies: Copies) -> None:
        """Chooses which copies of the weights the optimizer's `state_dict()` and `outer_state()` contain."""
        self._runtime.copies = copies

    @contextmanager
    def saving(self, copies: Copies | None = None) -> Iterator[None]:
        """Does what save_with() does within the block.

        By default the copies are on the host. A large learner has none, because its unmerged updates are outdated a
        step later, and the run repeats lost work.
        """
        before, usual = self._runtime.copies, Copies.NONE if self._state.economises else Copies.ON_THE_HOST
        self.save_with(usual if copies is None else copies)
        try:
            yield
        finally:
            self.save_with(before)
