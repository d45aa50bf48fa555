"""Restores the positions of data loaders in recover(). The syncer's record outranks a stored position."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from diloco._learner.parts.session import Session
from diloco._model.state.state import Stateful


@dataclass
class KeptPosition:
    """Stands for a loader among the `own` objects."""

    state_dict: Callable[[], dict[str, Any]]
    attach: Callable[[Session, Mapping[str, Any]], object]
    load_alone: Callable[[Mapping[str, Any]], None]
    kept: Mapping[str, Any] = field(default_factory=dict)

    def load_state_dict(self, state: Any) -> None:
        self.kept = state if isinstance(state, Mapping) else {}


class Loader(ABC):
    """The base of ShareLoader."""

    @abstractmethod
    def _kept_position(self) -> KeptPosition: ...


def with_positions(own: Mapping[str, Stateful], data: Loader | Sequence[Loader]) -> dict[str, Stateful]:
    """Adds the loaders' positions to `own`. The first is stored as "data", which scripts commonly call it."""
    holders: dict[str, Any] = dict(own)
    loaders = data if isinstance(data, list | tuple) else [data]
    for loader in loaders:
        if not isinstance(loader, Loader):
            raise TypeError(
                f"data: expected a ShareLoader or a list of them, got {type(loader).__name__}. Give another loader "
                "with a state_dict() as own={'data': loader}"
            )
        if not any(loader is holder for holder in holders.values()):
            holders[f"data #{len(holders)}" if "data" in holders else "data"] = loader
    for name, one in holders.items():
        if isinstance(one, Loader):
            holders[name] = one._kept_position()
    return holders


def continue_loaders(session: Session, own: Mapping[str, Stateful]) -> None:
    """Attaches the loaders on all ranks. One that only some ranks have continues from its stored position."""
    positions = [one for one in own.values() if isinstance(one, KeptPosition)]
    on_all_ranks = len(set(session.ranks.gather(len(positions)))) == 1
    for position in positions:
        if on_all_ranks:
            position.attach(session, position.kept)
            continue
        session.warn("data-position", "a kill repeats data, because not all ranks have given recover() the loader")
        with suppress(ValueError):
            position.load_alone(position.kept)
