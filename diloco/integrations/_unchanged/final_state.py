"""Keeps what a Trainer knew at the end of its training, above all its best checkpoint, for a repeat of the script."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from diloco._checkpoint.atomic import replacing
from diloco._model.state.serialise import as_bytes, pack, unpack
from diloco._model.state.state import FrameworkState
from diloco.integrations._unchanged.plan import Plan
from diloco.learner import runtime_of
from diloco.optimizer import DiLoCoOptimizer

_MISSED = (
    "training has ended without this learner. It evaluates and saves the last weights, but the script's folders lack "
    "the checkpoints that it has missed, and its best model and its training loss cover only what it has seen"
)


class FinalState:
    """Restores it if the plan is still the same. The learner's own checkpoints end before the last evaluation.

    All ranks make it together, once the plan has begun.

    Attributes:
        metrics: Those with which an earlier launch has completed this training and its last checkpoint, or None.
    """

    def __init__(self, folder: Path, optimizer: DiLoCoOptimizer, plan: Plan) -> None:
        runtime = runtime_of(optimizer.learner)
        self._session, self._file = runtime.session, folder / f"{runtime.session.learner_id}.final"
        self._holders = {
            name: one for name, one in runtime.replica.state.own.items() if isinstance(one, FrameworkState)
        }
        self._plan = plan.name
        found = self._read(self._file)
        if not all(self._session.ranks.gather(bool(found))):
            found = {}
        for name in found.get("own", {}).keys() & self._holders.keys():
            self._holders[name].restore(found["own"][name])
        self.metrics: dict[str, Any] | None = found.get("metrics") if plan.is_done else None
        if plan.is_done and not found:
            plan.attendance.warn(_MISSED)
        if not plan.is_done and self._session.ranks.rank == 0:
            with suppress(OSError):
                self._file.unlink()

    def store(self, metrics: dict[str, Any] | None = None) -> None:
        """Stores it. Without `metrics`, the last evaluation and checkpoint are still to come."""
        if self._session.ranks.rank > 0 or self.metrics is not None:
            return
        try:
            own = {name: one.capture() for name, one in self._holders.items()}
            with replacing(self._file) as draft:
                draft.write_bytes(as_bytes(pack({"plan": self._plan, "own": own, "metrics": metrics})))
        except Exception as error:  # of the disk, or of the script's callbacks
            self._session.warn("state-not-kept", f"a repeat of this script would forget its best checkpoint: {error}")

    def metrics_of_others(self) -> dict[str, Any]:
        """Returns the metrics with which another learner of the site has completed this training, if one has."""
        others = (file for file in sorted(self._file.parent.glob("*.final")) if file != self._file)
        return next(filter(None, (self._read(file).get("metrics") for file in others)), {})

    def _read(self, file: Path) -> dict[str, Any]:
        try:
            found: dict[str, Any] = unpack(file.read_bytes())
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            self._session.warn("state-not-restored", f"the Trainer's final state in {file} is unreadable: {error}")
            return {}
        return found if found["plan"] == self._plan else {}
