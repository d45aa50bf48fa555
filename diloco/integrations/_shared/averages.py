"""Keeps the tensors that a script updates beside its model, such as a moving average, for a restart."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from diloco._base.errors import log_warning
from diloco._loop.handle import FrameworkState
from diloco._loop.toolkit import has_plain_storage, local, placed_like, tensors_of

AVERAGES = "averages"  # its name among the own objects

_DEPTH, _MOST_ITEMS = 5, 5000  # What lies deeper, or has more items, is taken for data.
_SAMPLED = 16  # elements of a tensor, which tell whether it has changed
_SHARE_OF_TIME = 0.01  # for looking at tensors, as long as none has changed
_PLUMBING = {"builtins", "torch", "accelerate", "datasets", "deepspeed", "diloco", "logging", "tqdm", "wandb"}
_FRAMEWORKS = {"transformers", "lightning", "pytorch_lightning"}


class _Found(NamedTuple):
    """A tensor or a number, and the attributes of the object that has it, if one does."""

    value: Any
    holder: dict[Any, Any] | None
    key: Any

    @property
    def is_counter(self) -> bool:
        return not isinstance(self.value, Tensor) or self.value.numel() <= 1

    def sample(self) -> Any:
        if not isinstance(self.value, Tensor):
            return self.value
        flat = local(self.value).detach().reshape(-1)
        return len(flat), repr(flat[:: max(1, len(flat) // _SAMPLED)].tolist())


class Averages(FrameworkState):
    """Stores the tensors below some objects that have changed since training began, and their owners' counters.

    It leaves out what the run synchronises. Tensors that never change, such as a teacher's, take no room.
    """

    belongs_to_weights = True

    def __init__(self, roots: Callable[[], Mapping[str, Any]], model: nn.Module, optimizer: Optimizer) -> None:
        self._roots, self._model, self._optimizer = roots, model, optimizer
        self._first: dict[str, Any] | None = None  # samples by path, once training has begun
        self._changed: set[str] = set()
        self._saved: dict[str, Any] = {}
        self._look_at = 0.0

    def exist(self) -> bool:
        """Returns whether there is any tensor that could turn out to be one."""
        return not all(one.is_counter for one in self._found().values())

    def restore(self, saved: dict[str, Any], /) -> None:
        self._saved = saved

    def begin(self, *, again_later: bool = False) -> None:
        """Loads what was restored. Call it once the script has made its objects."""
        found = self._found()
        self._first = self._first or {path: one.sample() for path, one in found.items()}
        self._changed |= self._saved.keys() & found.keys()
        for path in sorted(self._saved.keys() & found.keys()):
            try:
                _load(found[path], self._saved[path])
            except ValueError as error:
                log_warning("state-not-restored", "'%s' and the tensors beside it are not restored: %s", path, error)
                break
        self._saved = self._saved if again_later else {}

    def capture(self) -> dict[str, Any]:
        if self._saved or not self._first or not (self._changed or time.monotonic() >= self._look_at):
            return self._saved
        start, found = time.monotonic(), self._found()
        for path in self._first.keys() & found.keys() - self._changed:
            if found[path].sample() != self._first[path]:
                self._changed.add(path)
        tensors = {path for path in self._changed & found.keys() if not found[path].is_counter}
        owners = {path.rsplit(".", up)[0] for path in tensors for up in range(1, path.count(".") + 1)}
        self._changed = tensors | {path for path in self._changed & found.keys() if path.rpartition(".")[0] in owners}
        self._look_at = start + (time.monotonic() - start) / _SHARE_OF_TIME
        return {path: found[path].value for path in sorted(self._changed)}

    def _found(self) -> dict[str, _Found]:
        model = self._model
        trained = [*tensors_of(self._optimizer), *model.buffers(), *(p for p in model.parameters() if p.requires_grad)]
        seen = set(map(id, trained))
        memory = {local(one).data_ptr() for one in trained if has_plain_storage(local(one))}  # as in a state_dict()
        roots = self._roots()
        return {
            path: one
            for name in sorted(roots)
            for path, one in _below(name, _Found(roots[name], None, name), seen, _DEPTH)
            if not (isinstance(one.value, Tensor) and local(one.value).data_ptr() in memory)
        }


def by_class(callbacks: Iterable[object]) -> dict[str, Any]:
    """Names callbacks so that the script may add others between two launches."""
    named: dict[str, list[object]] = {}
    for one in callbacks:
        named.setdefault(type(one).__name__, []).append(one)
    return {f"{name} {at}": one for name, ones in named.items() for at, one in enumerate(ones)}


def _below(path: str, one: _Found, seen: set[int], depth: int) -> Iterator[tuple[str, _Found]]:
    value = one.value
    if isinstance(value, int | float):
        yield path, one
    elif id(value) not in seen and depth > 0:
        seen.add(id(value))
        if isinstance(value, Tensor):
            if has_plain_storage(local(value)) and not value.is_meta:
                yield path, one
        else:
            for part in _parts(value):
                yield from _below(f"{path}.{part.key}", part, seen, depth - (not isinstance(part.value, nn.Module)))


def _parts(value: Any) -> list[_Found]:
    if isinstance(value, nn.Module):
        held = [*value._parameters.items(), *value._buffers.items(), *value._modules.items()]
        own = [(key, one) for key, one in vars(value).items() if key != "training" and not key.startswith("_")]
        return [_Found(one, vars(value), key) for key, one in held + own]
    if isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        if len(value) > _MOST_ITEMS:
            return []
        return [_Found(one, None, key) for key, one in items if not isinstance(one, int | float | str)]
    if _is_plumbing(type(value)) or isinstance(value, Dataset | type):
        return []
    return [_Found(one, vars(value), key) for key, one in getattr(value, "__dict__", {}).items()]


def _is_plumbing(kind: type) -> bool:
    bases = [(one.__module__.partition(".")[0], one.__name__) for one in kind.__mro__[:-1]]
    return any(package in _PLUMBING or (package in _FRAMEWORKS and name == "Trainer") for package, name in bases)


def _load(into: _Found, saved: Any) -> None:
    if isinstance(into.value, Tensor):
        saved = placed_like(saved, into.value)
        if not isinstance(saved, Tensor) or saved.shape != into.value.shape:
            raise ValueError(f"expected a tensor of shape {tuple(into.value.shape)}, and another one was stored")
        with torch.no_grad():
            local(into.value.data).copy_(local(saved))
    elif into.holder is not None and not isinstance(saved, Tensor):
        into.holder[into.key] = saved
