"""The wrapper's own state as an object of its own, as torch.distributed.checkpoint wants it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class OuterState:
    """Lets torch.distributed.checkpoint save and load a learner, as in dcp.save({"outer": opt.outer_state()}).

    It is no part of the optimizer's own state, because loading casts that to the parameters' dtypes.
    """

    def __init__(self, save: Callable[[], dict[str, Any]], load: Callable[[dict[str, Any]], None]) -> None:
        self._save, self._load = save, load

    def state_dict(self) -> dict[str, Any]:
        # Loading writes into the tensors that this gives: not into the model's own, before anything has been checked.
        return self._save()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._load(state_dict)
