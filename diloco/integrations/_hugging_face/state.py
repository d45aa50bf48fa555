"""What a Hugging Face Trainer remembers beside its optimizer, as own objects of its learner."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sized
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from diloco._base.errors import log_warning
from diloco._loop.handle import FrameworkState
from diloco._loop.toolkit import move, of_this_learner

PROGRESS = "trainer progress"


class TrainerProgress(FrameworkState):
    """Keeps the best evaluation with its checkpoint, the counters, and the attributes that callbacks export."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def capture(self) -> str:
        state = self._trainer.state
        progress = {
            "counters": {"total_flos": state.total_flos, "num_input_tokens_seen": state.num_input_tokens_seen},
            "criterion": self._criterion(),
            "best": [state.best_metric, state.best_global_step, Path(state.best_model_checkpoint or "").name],
            "callbacks": {name: one.state().get("attributes", {}) for name, one in self._callbacks()},
        }
        return json.dumps(progress, default=_plain)

    def restore(self, saved: str) -> None:
        progress, state = json.loads(saved), self._trainer.state
        vars(state).update(progress["counters"])
        if progress["criterion"] != self._criterion():
            return  # The earlier evaluations cannot be compared with those to come.
        for name, callback in self._callbacks():  # Their arguments stay as the script gives them.
            for attribute, value in progress["callbacks"].get(name, {}).items():
                setattr(callback, attribute, value)
            if isinstance(state.stateful_callbacks.get(kind := type(callback).__name__), dict):
                state.stateful_callbacks[kind] = callback.state()  # The Trainer does that only for a checkpoint.
        metric, step, name = progress["best"]
        folder = Path(self._trainer.args.output_dir, name)  # The run's directory may have moved.
        if name and not (folder.is_dir() or _bring_back(folder, metric, copies=self._trainer.args.should_save)):
            log_warning("state-not-restored", "the best checkpoint %s is gone, so only later evaluations count", folder)
            return
        state.best_metric, state.best_global_step = metric, step
        state.best_model_checkpoint = str(folder) if name else None

    def _criterion(self) -> list[Any]:
        args, data = self._trainer.args, self._trainer.eval_dataset
        return [args.metric_for_best_model, args.greater_is_better, len(data) if isinstance(data, Sized) else None]

    def _callbacks(self) -> Iterator[tuple[str, Any]]:
        from transformers.trainer_callback import ExportableState

        kinds = []
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                kinds.append(kind := type(callback).__name__)
                yield f"{kind} {kinds.count(kind)}", callback


class TrainerLog(FrameworkState):
    """Keeps the `log_history`. It is an object of its own, because a large one is stored less often."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def capture(self) -> bytes:
        return json.dumps(self._trainer.state.log_history, default=_plain).encode()

    def restore(self, saved: bytes) -> None:
        """Puts the saved entries first. A Trainer that has loaded a checkpoint has some of them already."""
        history, entries = self._trainer.state.log_history, json.loads(saved)
        text_of = partial(json.dumps, sort_keys=True, default=_plain)
        known = set(map(text_of, entries))
        history[:] = entries + [entry for entry in history if text_of(entry) not in known]


def _bring_back(folder: Path, metric: float, *, copies: bool) -> bool:
    """Returns whether going back to a snapshot has set this best checkpoint aside. One rank `copies` it back."""
    run, folder = of_this_learner(), folder.resolve()
    if run is None or not folder.is_relative_to(run.learners.resolve()):
        return False
    for learners in run.path.glob("abandoned-*/learners"):
        earlier = learners / folder.relative_to(run.learners.resolve())
        with suppress(OSError, ValueError, KeyError):
            if json.loads((earlier / "trainer_state.json").read_text())["best_metric"] == metric:
                if copies:
                    draft = folder.with_name("best.tmp")
                    for file in filter(Path.is_file, earlier.rglob("*")):  # A bucket may refuse copytree()'s modes.
                        (copy := draft / file.relative_to(earlier)).parent.mkdir(parents=True, exist_ok=True)
                        shutil.copyfile(file, copy)
                    move(draft, folder)
                return True
    return False


def _plain(value: Any) -> Any:
    """Converts tensors and numpy's values. Anything else has no place in the Trainer's own checkpoints either."""
    return value.tolist()
