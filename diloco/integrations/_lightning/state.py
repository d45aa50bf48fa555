"""What a Lightning Trainer remembers of its evaluations, as an own object of its learner."""

from __future__ import annotations

import os
from typing import Any

from diloco._base.errors import log_warning
from diloco._loop.handle import FrameworkState
from diloco._loop.toolkit import as_bytes, pack, unpack


class CallbackStates(FrameworkState):
    """Keeps the states of the callbacks for early stopping and for checkpoints."""

    def __init__(self, trainer: Any) -> None:
        callbacks = (*trainer.early_stopping_callbacks, *trainer.checkpoint_callbacks)
        self._callbacks = {callback.state_key: callback for callback in callbacks}

    def capture(self) -> bytes:
        return as_bytes(pack({key: callback.state_dict() for key, callback in self._callbacks.items()}))

    def restore(self, saved: bytes) -> None:
        for key, state in unpack(saved).items():
            callback, best = self._callbacks.get(key), state.get("best_model_path")
            if callback is None or state.get("dirpath") != getattr(callback, "dirpath", None):
                continue
            if best and "://" not in best and not os.path.exists(best):
                log_warning("state-not-restored", "the best checkpoint %s is gone, so only later ones count", best)
            else:
                callback.load_state_dict(state | ({"patience": callback.patience} if "patience" in state else {}))
