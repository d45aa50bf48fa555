"""How recover() continues loaders. The run knows their positions, so a stored one is only offered to them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from diloco._learner.context import LearnerContext
from diloco.recovery.state import Stateful


class KeptPosition:
    """It stands for a loader among the `own` objects."""

    def __init__(
        self, state: Callable[[], dict[str, Any]], attach: Callable[[LearnerContext, Mapping[str, Any]], object]
    ) -> None:
        self._state, self._attach = state, attach
        self._kept: Mapping[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        return self._state()

    def load_state_dict(self, state: Any) -> None:
        self._kept = state if isinstance(state, Mapping) else {}

    def attach(self, learner: LearnerContext) -> None:
        self._attach(learner, self._kept)


class Loader(ABC):
    """The base of ShareLoader."""

    @abstractmethod
    def _kept_position(self) -> KeptPosition: ...


def with_positions(own: Mapping[str, Stateful], data: Loader | Sequence[Loader]) -> dict[str, Stateful]:
    """The first loader of `data` is stored as "data", the name that scripts commonly give it in `own`."""
    holders: dict[str, Any] = dict(own)
    for loader in data if isinstance(data, list | tuple) else [data]:
        if not isinstance(loader, Loader):
            raise TypeError(
                f"data: expected a ShareLoader or a list of them, got {type(loader).__name__}. Give another loader "
                "with a state_dict() as own={'data': loader}"
            )
        if not any(loader is holder for holder in holders.values()):
            holders[f"data #{len(holders)}" if "data" in holders else "data"] = loader
    return {name: one._kept_position() if isinstance(one, Loader) else one for name, one in holders.items()}
