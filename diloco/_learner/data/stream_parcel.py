"""Batches as bytes for another rank, which may be on another machine. Nothing is unpickled."""

from __future__ import annotations

from collections import UserDict
from typing import Any

import numpy as np
from torch import Tensor

from diloco._model.state.serialise import as_bytes, pack, unpack

_LEAVES = (type(None), bool, int, float, str, bytes, Tensor, np.ndarray)


def to_bytes(value: Any) -> bytes:
    """Serialises a batch. Raises TypeError for a value that would not arrive with its own type."""
    return as_bytes(pack(_described(value)))


def from_bytes(parcel: bytes) -> Any:
    return _rebuilt(unpack(parcel))


def _described(value: Any) -> Any:
    """Turns each container into a list of its class's name and its items."""
    kind = type(value)
    if kind in _LEAVES:
        return value
    if _container(_name(kind)) is not kind:
        raise TypeError(f"expected tensors, numbers, text, and lists and dictionaries of them, got {kind.__name__}")
    return [_name(kind), *map(_described, value.items() if isinstance(value, dict | UserDict) else value)]


def _rebuilt(node: Any) -> Any:
    if not isinstance(node, list):
        return node
    kind, items = _container(node[0]), map(_rebuilt, node[1:])
    if kind is None:
        raise TypeError(f"another rank has sent a {node[0]}, which this process has not imported")
    return kind(dict(items)) if issubclass(kind, UserDict) else getattr(kind, "_make", kind)(items)


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


_containers: dict[str, Any] = {_name(kind): kind for kind in (list, tuple, dict)}


def _container(name: str) -> Any:
    """Besides the plain ones, it finds imported named tuples and UserDicts, such as a tokenizer returns."""
    if name not in _containers:
        kinds: list[type] = [UserDict, *(kind for kind in tuple.__subclasses__() if hasattr(kind, "_make"))]
        for kind in kinds:
            kinds += kind.__subclasses__()
            _containers[_name(kind)] = kind
    return _containers.get(name)
