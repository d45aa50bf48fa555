"""Keeps what a Trainer knew at the end of its training, above all its best checkpoint, for a later launch."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from diloco._base.config import launched
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import site_directory
from diloco._loop.plan import Plan
from diloco._loop.toolkit import as_bytes, move, pack, replacing, unpack, without_origin
from diloco.integrations._shared.averages import AVERAGES

_MISSED = (
    "training has ended without this learner. It evaluates and saves the last weights, but the script's folders lack "
    "the checkpoints that it has missed, and its best model and its training loss cover only what it has seen"
)


class FinalState:
    """Restores it if the data are still the same. The learner's own checkpoints end before the last evaluation.

    All ranks make it together, once the plan has begun.

    Attributes:
        metrics: Those with which an earlier launch has completed this training and its last checkpoint, or None.
        is_extended: Whether it is from a training with another number of steps, which this one continues.
    """

    def __init__(self, learner: LearnerHandle, plan: Plan) -> None:
        self._learner, self._file = learner, site_directory().script_results / f"{learner.learner_id}.final"
        self._holders = {name: one for name, one in learner.framework_states().items() if name != AVERAGES}
        self._plan, self._stage = plan.name, plan.stage
        earlier = self._file.with_suffix(".earlier")  # It counts until the learner has stored a newer state.
        has_newer = self._file.exists() or any(one.is_recovered for one in self._holders.values())
        found = self._restore(self._read(self._file))
        restored = found or self._restore({} if has_newer else self._read(earlier))
        self.is_extended = bool(restored) and restored["plan"] != self._plan
        self.metrics = self._metrics_in(found) if plan.is_done else None
        if plan.is_done and found.get("plan") != self._plan:
            plan.attendance.warn_once(_MISSED)
        if not plan.is_done and self._learner.ranks.rank == 0:
            with suppress(OSError):
                move(self._file, earlier)

    def store(self, metrics: dict[str, Any] | None = None) -> None:
        """Stores it. Without `metrics`, the last evaluation and checkpoint are still to come."""
        if self._learner.ranks.rank > 0 or self.metrics is not None or not launched():
            return
        try:
            own = {name: one.capture() for name, one in self._holders.items()}
            self._file.parent.mkdir(exist_ok=True)
            with replacing(self._file) as draft:
                draft.write_bytes(as_bytes(pack({"plan": self._plan, "own": own, "metrics": metrics})))
        except Exception as error:  # of the disk, or of the script's callbacks
            self._learner.warn("state-not-kept", f"a repeat of this script would forget its best checkpoint: {error}")

    def metrics_of_others(self) -> dict[str, Any]:
        """Returns the metrics with which another learner of the site has completed this training, if one has."""
        others = (file for file in sorted(self._file.parent.glob("*.final")) if file != self._file)
        return next(filter(None, (self._metrics_in(self._read(file)) for file in others)), {})

    def _restore(self, found: dict[str, Any]) -> dict[str, Any]:
        """Restores it and returns it, unless a rank has found nothing."""
        if not all(self._learner.ranks.gather(bool(found))):
            return {}
        for name in found["own"].keys() & self._holders.keys():
            self._holders[name].restore(found["own"][name])
        return found

    def _metrics_in(self, found: dict[str, Any]) -> dict[str, Any] | None:
        return found["metrics"] if found.get("plan") == self._plan else None

    def _read(self, file: Path) -> dict[str, Any]:
        try:
            found: dict[str, Any] = unpack(file.read_bytes())
        except (FileNotFoundError, NotADirectoryError):
            return {}
        except (OSError, ValueError) as error:
            self._learner.warn("state-not-restored", f"the Trainer's final state in {file} is unreadable: {error}")
            return {}
        found["plan"] = without_origin(found["plan"])
        return found if found["plan"].startswith(f"{self._stage} ") else {}
