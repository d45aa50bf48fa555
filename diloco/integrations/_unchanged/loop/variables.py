"""Reads and sets the variables that a script's loop carries from one epoch to the next, such as its best loss."""

from __future__ import annotations

import csv
import inspect
import io
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import PosixPath
from typing import Any

import numpy as np
from torch import Tensor, nn

from diloco._loop.source import is_installed
from diloco._loop.toolkit import is_sharded
from diloco.integrations._unchanged.loop.dataflow import Dataflow, assigned
from diloco.integrations._unchanged.loop.source import Extent, Statement

_DEPTH = 2  # of attributes, as in self.stopper.best
_MODULE = "#module"  # the key of a module's state_dict() among the plain values
_MOST_PARTS = 10_000  # What has more before the loop is a dataset.
_LEFT_ALONE = bool, np.bool_, io.IOBase, csv.DictWriter, type(csv.writer(io.StringIO()))
# What torch.load() must allow for plain values.
PLAIN_TYPES: list[Any] = [PosixPath, bytes, np.ndarray, np.empty(0).__reduce__()[0], np.dtype]
PLAIN_TYPES += {type(np.dtype(code)) for code in np.typecodes["All"] if code not in "OV"}


class Variables:
    """Knows the variables by dotted names, and what they were when the loop asked for its first batch.

    Flags and files are left alone. They say what this process has set up, or that it is leaving the loop.

    Attributes:
        counters: Those that count steps, each with the batches of one.
        loops: The running loops from the innermost on. One in a function has a new frame in each epoch.
        trained: The model's parameters. A module that has none of them, such as a copy, is stored by its state.
    """

    def __init__(self, loops: list[Statement], extent: Extent) -> None:
        self.loops, self._flow = loops, Dataflow(loops, extent.early_exits)
        self.trained: set[Tensor] = set()
        self._others: set[str] = set()  # datasets, temporaries and counters
        found = self._found()
        self._first_parts = {name: list(islice(_parts(value), _MOST_PARTS)) for name, value in found.items()}
        self._others = {name for name, parts in self._first_parts.items() if len(parts) == _MOST_PARTS}
        self._others |= self._flow.names - found.keys() - self._flow.read_afterwards
        self._first, _ = _split(self._found())
        self.counters = {name: every for name, every in extent.periods.items() if type(found.get(name)) is int}
        self._others |= self.counters.keys()

    def changed(self) -> tuple[dict[str, Any], list[str]]:
        """Returns the plain values that the loop has changed, and the names of the other things that it has."""
        found = self._changed_among(self._found())
        for name, module in [(name, one) for name, one in found.items() if isinstance(one, nn.Module)]:
            if not self.trained.isdisjoint(module.parameters()):  # It is another name for the model.
                del found[name]
            elif not any(map(is_sharded, module.parameters())):
                found[name] = {_MODULE: module.state_dict()}
        return _split(found)

    def lacking_modules(self, values: dict[str, Any]) -> list[str]:
        """Returns the names of the stored copies of a module for which the script has made no object to load them."""
        stored = [name for name, one in values.items() if isinstance(one, dict) and _MODULE in one]
        return [name for name in stored if not self._is_copy(self.get(name))]

    def _is_copy(self, value: Any) -> bool:
        return isinstance(value, nn.Module) and self.trained.isdisjoint(value.parameters())

    def restore(self, values: dict[str, Any]) -> None:
        """Makes these the only changes that the loop has made."""
        undone = {name: self._first[name] for name in self.changed()[0] if name in self._first}
        for name, value in (undone | values).items():
            self.set(name, _plain(value))

    def patience(self) -> dict[str, Any]:
        """Returns the numbers from which the script decides to stop early, and those that it takes for unset."""
        return {
            name: value
            for name, value in self._deciding().items()
            if isinstance(value, int | float) or (value is None and self._flow.may_be_unset(name))
        }

    def replay_histories(self, values: dict[str, Any]) -> None:
        """Gives the lists from which the script decides to stop the entries that they had before the restart."""
        for name, now in self._deciding().items():
            if isinstance(now, list | deque) and isinstance(then := values.get(name), list) and len(then) >= len(now):
                self.set(name, _plain(then[: len(now)]))

    def history(self) -> dict[str, Any]:
        """Returns the plain values by which earlier epochs have a part in the script's decision to stop."""
        return _split(self._changed_among(self._deciding()))[0]

    def stops_by_history(self) -> bool:
        """Returns whether earlier epochs have a part in the script's decision to stop."""
        return bool(self._changed_among(self._deciding()))

    def objects(self) -> dict[str, Any]:
        """Returns those that the loop can change only in place."""
        names = self._flow.names - self._flow.rebound
        return {name: self.get(name) for name in names if name in self._places(name)[0]}

    def get(self, name: str) -> Any:
        return self._places(name)[0].get(name.rpartition(".")[2])

    def set(self, name: str, value: Any) -> None:
        """Sets a variable. A container keeps its type and its identity, since others may refer to it."""
        old = self.get(name)
        if isinstance(value, dict) and _MODULE in value:
            old.load_state_dict(value[_MODULE])
        elif isinstance(old, list | deque) and isinstance(value, list):
            old.clear()
            old.extend(value)
        elif isinstance(old, dict) and isinstance(value, dict):
            old.clear()
            old.update(value)
        else:
            scopes = [] if "." in name else self._scopes(name)  # This reads f_locals, which would undo the change.
            for place in self._places(name):
                place[name.rpartition(".")[2]] = value
            for loop in scopes:
                loop.keep_locals()

    def _scopes(self, name: str) -> list[Statement]:
        """Returns the loops that have a variable. A function may count on in its copy of the caller's."""
        inner, outer = self.loops[0], self.loops[-1]
        is_argument = name in inspect.getargs(inner.frame.f_code).args
        if inner.frame is outer.frame or not is_argument:
            return [outer]
        if name not in outer.frame.f_locals:
            return [inner]
        return [inner, outer] if name in assigned(inner.node) else [outer]

    def _places(self, name: str) -> list[dict[str, Any]]:
        if owner := name.rpartition(".")[0]:
            return [getattr(self.get(owner), "__dict__", {})]
        frames = [loop.frame for loop in self._scopes(name)]
        return [
            one.f_locals if name in one.f_locals or name in one.f_code.co_varnames else one.f_globals for one in frames
        ]

    def _found(self) -> dict[str, Any]:
        waiting = [(name, self.get(name)) for name in self._flow.names if name in self._places(name)[0]]
        found, renewed = {}, set(map(self._identity, self._flow.renewed))
        for name, value in waiting:
            if not (name in self._others or self._identity(name) in renewed or isinstance(value, _LEFT_ALONE)):
                found[name] = value
                if name.count(".") < _DEPTH and self._holds_variables(name, value):
                    waiting += [(f"{name}.{key}", one) for key, one in vars(value).items()]
        return found

    def _deciding(self) -> dict[str, Any]:
        return {name: value for name, value in self._found().items() if name.partition(".")[0] in self._flow.deciding}

    def _identity(self, name: str) -> tuple[int, str]:
        """Returns the same for two names of one attribute, such as trainer.epoch and self.epoch."""
        owner, _, last = name.rpartition(".")
        return id(self.get(owner)) if owner else 0, last

    def _holds_variables(self, name: str, value: Any) -> bool:
        """Returns whether an object is of the script's own classes, a namespace, or asked whether to stop."""
        kind = type(value)
        packages = {one.__module__.partition(".")[0] for one in kind.__mro__[:-1]}
        if not hasattr(value, "__dict__") or isinstance(value, type) or packages & {"builtins", "torch", "accelerate"}:
            return False
        with suppress(TypeError, OSError):
            if kind.__module__ == "__main__" or not is_installed(inspect.getfile(kind)):
                return True
        return kind.__name__.endswith("Namespace") or name in self._flow.asked

    def _changed_among(self, values: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in values.items() if self._has_changed(name, value)}

    def _has_changed(self, name: str, value: Any) -> bool:
        first = self._first_parts.get(name, [])
        if first and value is not first[0] and name not in self._flow.rebound and "." not in name:
            return False  # The rest of the script has used the name for something else.
        return [*map(id, _parts(value))] != [*map(id, first)]


def _parts(value: Any) -> Iterator[Any]:
    """Yields a value and all that it contains."""
    waiting = [value]
    while waiting:
        yield (value := waiting.pop())
        if isinstance(value, dict | list | tuple | deque):
            waiting += value.values() if isinstance(value, dict) else value


def _split(values: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    plain = {}
    for name, value in values.items():
        with suppress(TypeError):
            plain[name] = _plain(value)
    return plain, sorted(values.keys() - plain.keys())


def _plain(value: Any) -> Any:
    """Copies a value into types that are safe to load, or raises TypeError. It shares tensors and arrays."""
    if isinstance(value, dict):
        return {_plain(key): _plain(one) for key, one in value.items()}
    if isinstance(value, list | deque):
        return list(map(_plain, value))
    if type(value) is tuple:
        return tuple(map(_plain, value))
    if isinstance(value, np.number | np.bool_):
        return value.item()
    if type(value) is np.ndarray and value.dtype.kind in "biufcSU":
        return value
    if type(value) is Tensor:
        return value.detach()
    if value is None or type(value) in (bool, int, float, str, PosixPath):
        return value
    raise TypeError(type(value).__name__)
