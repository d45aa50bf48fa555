"""The objects that a script gives to its loop's `keep=`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

from diloco._model.state.state import Stateful

Kept: TypeAlias = Stateful | dict[Any, Any] | Sequence[Stateful | dict[Any, Any]]


class _KeptDictionary:
    """Keeps the values of a script's dictionary, such as its best loss, and the states of objects among them."""

    def __init__(self, values: dict[Any, Any]) -> None:
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        return {key: one.state_dict() if hasattr(one, "state_dict") else one for key, one in self._values.items()}

    def load_state_dict(self, state: dict[Any, Any], /) -> None:
        for key, saved in state.items():
            if hasattr(own := self._values.get(key), "load_state_dict"):
                own.load_state_dict(saved)  # type: ignore[union-attr]
            else:
                self._values[key] = saved


def holders_of(keep: Any) -> dict[str, Stateful]:
    """Returns them by the names under which they are stored."""
    ones = [_KeptDictionary(one) if isinstance(one, dict) else one for one in _listed(keep)]
    for one in ones:
        if not (hasattr(one, "state_dict") and hasattr(one, "load_state_dict")):
            raise TypeError(
                f"keep: expected objects with state_dict() and load_state_dict(), got {type(one).__name__}. Put a "
                "plain value into a dictionary, and keep that"
            )
    return {f"kept {at}": one for at, one in enumerate(ones)}


def objects_in(keep: Kept) -> list[Any]:
    """Returns the objects and the values of the dictionaries."""
    return [part for one in _listed(keep) for part in (one.values() if isinstance(one, dict) else [one])]


def _listed(keep: Any) -> Sequence[Any]:
    return keep if isinstance(keep, list | tuple) else [keep]
