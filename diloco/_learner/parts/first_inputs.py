"""A digest of the model's inputs in a few early steps, by which the syncer finds learners with the same batches."""

from __future__ import annotations

import gc
import hashlib
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from diloco._model.download import HostCopy
from diloco._model.parameters import Named, has_plain_storage

_STEPS = 4
_CALLS = 8  # of one step
_ELEMENTS = 1 << 14  # of one tensor
_LEVELS = 3  # of modules, where the model itself is not called

# By the id of a watched module. The hook has no state, so that a model can be copied or pickled while it has one.
_calls_of: dict[int, list[list[object]]] = {}


class FirstInputs:
    """Computes a digest of the model's first inputs.

    It sets its hooks only after the first step. Code that was compiled by then neither runs nor notices them.
    """

    def __init__(self, model: Named) -> None:
        self._watched = [model] if isinstance(model, nn.Module) else []
        self.active = bool(self._watched)
        self._level = 0
        self._calls: list[list[object]] = []
        self._steps: list[HostCopy] = []
        self._hooks = ExitStack()
        weakref.finalize(self, self._hooks.close)

    def after_step(self) -> int:
        """Returns the digest once, and otherwise 0. It never waits for a device."""
        if self._calls:
            self._sample()
        elif not self._steps:
            self._watch_next_level()
        if len(self._steps) < _STEPS or not all(step.arrived for step in self._steps):
            return 0
        steps = [b"".join(part.view(torch.uint8).numpy().tobytes() for part in step.get()) for step in self._steps]
        self.close()
        if len(set(steps)) < _STEPS:  # Inputs that repeat, such as positions, say nothing about the data.
            return 0
        return int.from_bytes(hashlib.blake2b(b"".join(steps), digest_size=7).digest(), "big")

    def close(self) -> None:
        self.active = False
        self._hooks.close()
        self._calls, self._steps, self._watched = [], [], []

    def _sample(self) -> None:
        leaves = [leaf for call in self._calls for leaf in call]
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor) and _is_readable(leaf)]
        self._calls.clear()
        if len(tensors) < len(leaves):  # The learners may differ only in what cannot be read.
            return self.close()
        self._steps.append(HostCopy([_spread(tensor) for tensor in tensors if tensor.numel()]))
        if len(self._steps) == _STEPS:
            self._hooks.close()

    def _watch_next_level(self) -> None:
        """Moves the hooks on to the next modules that may be called.

        A script may call a compiled wrapper of the model, or only its parts, as a LightningModule does.
        """
        self._hooks.close()
        if self._level == _LEVELS:
            return self.close()
        if self._level:
            self._watched = _compiled_around(self._watched) or [c for m in self._watched for c in m.children()]
        self._level += 1
        for module in self._watched:
            if not isinstance(module, torch.jit.ScriptModule) and id(module) not in _calls_of:
                _calls_of[id(module)] = self._calls
                self._hooks.callback(_calls_of.pop, id(module))
                self._hooks.callback(module.register_forward_pre_hook(_note, prepend=True, with_kwargs=True).remove)


def _note(module: nn.Module, *inputs: Any) -> None:
    """Records the inputs of a call.

    It runs no tensor operation, which graph capture or activation checkpointing would record.
    """
    if torch.compiler.is_compiling() or not torch.is_grad_enabled():
        return
    calls = _calls_of.get(id(module))
    if calls is not None and len(calls) < _CALLS and (leaves := list(_leaves(inputs))):
        calls.append(leaves)


def _leaves(values: Iterable[object]) -> Iterator[object]:
    """Yields the nested inputs, except for flags and for activations, which depend on the weights."""
    for value in values:
        if isinstance(value, Mapping | list | tuple):
            yield from _leaves(value.values() if isinstance(value, Mapping) else value)
        elif not isinstance(value, int | float | None) and getattr(value, "grad_fn", None) is None:
            yield value


def _is_readable(tensor: Tensor) -> bool:
    return has_plain_storage(tensor) and not tensor.is_quantized


def _spread(tensor: Tensor) -> Tensor:
    stride = tensor.numel() // _ELEMENTS | 1  # An even one might meet only a few columns.
    return tensor.detach().reshape(-1)[::stride].clone(memory_format=torch.contiguous_format)


def _compiled_around(modules: list[nn.Module]) -> list[nn.Module]:
    """Searches for the wrappers that torch.compile() has made of these modules, which do not refer to them."""
    kind = getattr(sys.modules.get("torch._dynamo"), "OptimizedModule", None)
    wrappers = [one for one in gc.get_referrers(kind) if type(one) is kind] if kind else []
    watched = set(map(id, modules))
    return [one for one in wrappers if id(one) not in watched and not watched.isdisjoint(map(id, one.modules()))]
