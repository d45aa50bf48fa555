"""Handles weights that a script loads into its model after the learner has joined.

Their difference to the global weights would count as the learner's update, and set the run back. The decision is made
at the next step, because a script may load other weights for an evaluation and then put the trained ones back, or load
the learner's own state next. A launched script that loads them before the first step of a new run is refused.
"""

from __future__ import annotations

import math
import weakref
from typing import Any

from torch import nn

from diloco._base.config import launched
from diloco._base.errors import refused_script
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._model.values.jumps import JumpWatch
from diloco._model.values.swapped import EDITS_SHOW_WITHIN

_ORDER = "Load the model before the training loop and before recover()"
# An optimizer's modes or a constraint may change this share of a parameter's norm before the first step.
_ROUNDING = 1e-2
_LONGEST_STEP = 0.5  # as a share of the model's norm, where a load cannot be told from the step that follows it


class LateLoads:
    """Notices weights that are loaded after joining, and undoes a load that would set the run back."""

    def __init__(self, session: Session, replica: Replica) -> None:
        self._session, self._replica = session, replica
        self._jumps = JumpWatch()
        self._jumped_at = math.inf  # the step at which a jump was found that has not been judged yet
        self._unjoined = False  # Weights were loaded before the global ones arrived.
        self._warned_of_jump = self._merged_before = self.loaded = False
        self._expected = replica.weights.sample()  # what the next step should begin with
        self.due = True  # Whether settle() must run before the next step. Only this class sets it.
        model, self._handles = replica.model, []
        for module in model.modules() if isinstance(model, nn.Module) else ():
            if module is model or any(one.requires_grad for one in module.parameters(recurse=False)):
                self._handles.append(module.register_load_state_dict_post_hook(LateLoad(self)))  # type: ignore[no-untyped-call]

    def accept(self) -> None:
        """Accepts parameters that the learner itself has written. All ranks of an island call this together."""
        session, replica = self._session, self._replica
        self._merged_before = session.ranks.of_leader(lambda: any(n for _, n in session.native.stats()["versions"]))
        if self._unjoined and session.ever_adopted():
            self._meet_run()
        self._expected, self.loaded, self.due = replica.weights.sample(), False, True

    def expect_load(self, is_expected: bool = True) -> None:
        """Has the next step look for weights that the script has copied into the model without load_state_dict()."""
        self.due = is_expected

    def notice(self, module: nn.Module) -> None:
        """Notes that load_state_dict() was called on a module of the model."""
        session, replica = self._session, self._replica
        if session.closed:
            return
        if module is replica.model:
            replica.watch.look_at_all()  # load_state_dict(assign=True) puts other objects into their place
        replica.weights.loaded_by_user()
        if not (self.loaded or self._would_refuse()):
            session.warn(
                "weights-loaded-late",
                "weights were loaded into a model that is in a run: unless the learner's saved state is loaded next, "
                f"they count as its update in a new run, and give way to the global weights in a trained one. {_ORDER}",
            )
        self.loaded = self.due = True

    def settle(self, *, closes: bool = False) -> None:
        """Looks for loaded weights, and undoes a load that would set the run back.

        Call while the parameters should be as the last step or the learner left them. Before the first step this also
        finds loads that bypass load_state_dict().
        """
        weights, loaded = self._replica.weights, self.loaded
        self.loaded = self.due = False
        then, now = self._expected.by_parameter(), weights.sample().by_parameter()
        pairs = [(then[at], now[at]) for at in then if len(then[at]) and then[at].shape == now[at].shape]
        changed = sum(not (new - old).norm() <= (0 if loaded else _ROUNDING) * old.norm() for old, new in pairs)
        if changed > (0 if loaded else len(pairs) / 2):
            self._undo(is_load=not closes and (loaded or not weights.was_trusted))

    def before_boundary(self) -> None:
        """Undoes a load in a loop without an optimizer object, unless that load was the step itself."""
        loaded, self.loaded, self.due = self.loaded, False, False
        if not loaded:
            return
        then, now = self._expected, self._replica.weights.sample()
        if self._jumps.stepped(then, now) or self._jumps.evaluate() or self._session.progress.steps == 0:
            old, new = then.flat(), now.flat()
            self._undo(is_load=old.shape == new.shape and bool(0 < _LONGEST_STEP * old.norm() < (new - old).norm()))

    def stepped(self) -> None:
        """Warns if the weights have jumped back. Call it when Weights has seen the step, before the adoptions."""
        weights = self._replica.weights
        if self._jumps.stepped(self._expected, weights.newest(), now=weights.has_read):
            self._jumped_at = min(self._jumped_at, self._session.progress.steps)
        if self._session.progress.steps > self._jumped_at + EDITS_SHOW_WITHIN:
            self._warn_of_jump()

    def after_boundary(self, *, adopted: bool) -> None:
        self._expected = self._replica.weights.newest()
        if adopted and self._unjoined:
            self._meet_run()

    def put_back(self) -> None:
        """Forgets the last steps, which the syncer has refused. A jump among them then needs no warning."""
        self._jumps, self._jumped_at = JumpWatch(), math.inf

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()
        if self._jumps.evaluate() or self._jumped_at < math.inf:
            self._warn_of_jump()

    def _would_refuse(self) -> bool:
        session = self._session
        return launched() and not (self._merged_before or session.progress.steps) and session.ever_adopted()

    def _undo(self, *, is_load: bool) -> None:
        """`is_load` is False if the change may be training, or if no step follows."""
        session, replica = self._session, self._replica
        if is_load and self._would_refuse():
            self.loaded = self.due = True  # A script that catches the error is refused again.
            raise refused_script(
                "expected the weights that the run has begun with, but the script has loaded others since its learner "
                f"joined, and their difference would count as an update. {_ORDER}"
            )
        joined = session.ever_adopted()
        if self._merged_before or (joined and session.progress.steps > 0):
            self._take_global()
        else:
            self._unjoined = not joined
        self._expected = replica.weights.sample()

    def _meet_run(self) -> None:
        """Undoes a load from before the global weights came, if the run is trained.

        The first adoptions have put the loaded weights' difference on top of the run's.
        """
        session, replica = self._session, self._replica
        stats = session.native.stats()
        self._unjoined = False
        # Only rank 0 of an island knows the versions.
        if stats["run_tokens"] > stats["tokens"] if session.ranks.island else any(n for _, n in stats["versions"]):
            self._take_global()
            self._expected = replica.weights.sample()

    def _take_global(self) -> None:
        self._replica.weights.take_global()
        self._session.warn(
            "weights-loaded-late",
            "the weights that were loaded after joining would set the run back, so the global weights have replaced "
            f"them. {_ORDER}",
        )

    def _warn_of_jump(self) -> None:
        """Warns once. A loop that edits weights after its steps also takes back what an adoption has changed."""
        self._jumped_at = math.inf
        if not (self._warned_of_jump or self._replica.weights.are_edited()):
            self._warned_of_jump = True
            self._session.warn(
                "weights-loaded-late",
                "the weights have jumped in one of the last steps, as if older ones had been copied into the model, "
                f"which sets the run back unless the syncer refuses it. {_ORDER}",
            )


class LateLoad:
    """A post-hook of load_state_dict. Copies of the model (deepcopy, pickle) get one that does nothing."""

    def __init__(self, loads: LateLoads | None = None) -> None:
        self._loads = weakref.ref(loads) if loads is not None else None

    def __call__(self, module: nn.Module, incompatible_keys: Any) -> None:
        if self._loads is not None and (loads := self._loads()) is not None:
            loads.notice(module)

    def __reduce__(self) -> tuple[type[LateLoad], tuple[()]]:
        return LateLoad, ()
