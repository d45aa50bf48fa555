"""Sorts the tensors of a model that no optimizer trains: buffers that are synchronised, masks that are stored once,
frozen tensors that are compared, and buffers that stay local."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from diloco._base.errors import Advised, Warn, log_warning, name_list
from diloco._checkpoint.export.masks import LARGEST_MASK_BYTES, LONGEST_MASK_TEXT
from diloco._model.dtensor import is_sharded, local
from diloco._model.parameters import (
    Named,
    Parameter,
    clean_names,
    cleanly_named,
    has_plain_storage,
    named_tensors,
    storage_key,
)
from diloco._model.values.buffers import Buffer, Place
from diloco._model.values.digests import digests
from diloco._model.values.forms import DTYPES, INTEGERS, pack_mask
from diloco._model.values.frozen import Frozen

LocalBuffers: TypeAlias = bool | str | Iterable[str]

_SMALLEST_MASK = 1 << 10  # elements; a smaller one costs little as a buffer
_SMALLEST_QUANTISED = 1 << 16
_COSTLY, _COSTLY_SHARE = 1 << 18, 1 / 64  # elements, and of the parameters: in f32 that adds an eighth to int4


class _Found(NamedTuple):
    name: str
    module: nn.Module
    key: str
    tensor: Tensor


class Untrained:
    def __init__(self, model: Named, parameters: list[Parameter], local_buffers: LocalBuffers = False) -> None:
        self._model = model
        ours, pairs = {storage_key(one.in_model) for one in parameters}, cleanly_named(named_tensors(model))
        others = [(name, one) for name, one in pairs if is_readable(one) and storage_key(one) not in ours]
        self._patterns = _patterns(local_buffers, [name for name, *_ in _registered(model)] + list(dict(others)))
        self.buffers: list[Buffer] = []
        self.masks: list[Parameter] = []
        names: dict[Tensor, list[str]] = {}
        for name, one in others:
            if local_buffers is True or not any(_matches(name, pattern) for pattern in self._patterns):
                names.setdefault(one, []).append(name)
        unsent = [Parameter(each[0], one, each[1:]) for one, each in names.items()]
        self._frozen = [one for one in unsent if not one.tensor.requires_grad]
        tied: dict[int, list[_Found]] = {}
        for found in self._persistent():
            tied.setdefault(id(found.tensor), []).append(found)
        self._known = {found.name for each in tied.values() for found in each}
        self._sort(tied.values(), parameters)
        self.frozen = Frozen(self._frozen, [one for one in unsent if one.tensor.requires_grad], parameters)
        self._mask_digests = digests(self.masks, [])
        self._rounds = 0
        _warn_of_cost(self.buffers, parameters)

    def _persistent(self) -> Iterator[_Found]:
        for name, module, key in _registered(self._model):
            tensor = module._buffers[key]
            stays = key in module._non_persistent_buffers_set or any(_matches(name, one) for one in self._patterns)
            if tensor is not None and not stays:
                yield _Found(name, module, key, tensor)

    def transient(self) -> set[str]:
        """Returns the names of the buffers that the model leaves out of its state_dict()."""
        return {name for name, module, key in _registered(self._model) if key in module._non_persistent_buffers_set}

    def _sort(self, tied: Iterable[list[_Found]], parameters: list[Parameter]) -> None:
        ours = {id(parameter.in_model) for parameter in parameters}
        memory = {parameter.real.untyped_storage().data_ptr() for parameter in parameters} - {0}
        unfit = []
        for each in tied:
            (name, module, _, tensor), names = each[0], [found.name for found in each]
            trained = {id(one) for one in module.parameters() if one.requires_grad}
            if trained and not trained & ours:
                continue  # the module belongs to another optimizer
            if not is_readable(tensor) or local(tensor).untyped_storage().data_ptr() in memory:
                unfit.append(name)
            elif not trained and _is_quantised(module):
                self._frozen.append(Parameter(name, tensor))
            elif tensor.dtype not in DTYPES.values():
                unfit.append(name)
            elif _is_mask(tensor):
                self.masks.append(Parameter(name, tensor, names[1:]))
            else:
                places: list[Place] = [(found.module._buffers, found.key) for found in each]
                self.buffers.append(Buffer(names, places))
        if unfit:
            log_warning(
                "buffers-local",
                Advised(
                    "buffers stay local, and the export lacks them: %s. Expected dense tensors of a common dtype with "
                    "memory of their own",
                    "; name them in local_buffers if that is intended",
                ),
                name_list(unfit),
            )

    def after_sync(self, warn: Warn) -> None:
        """Looks for changed buffers and frozen tensors, ever more rarely."""
        self._rounds += 1
        if self._rounds.bit_count() == 1:
            self.look(warn, at_values=False)
            self.frozen.look()

    def look(self, warn: Warn, *, at_values: bool) -> None:
        """Warns once of each buffer that is new, and of each mask that is not constant after all."""
        now = {found.name: found.tensor for found in self._persistent()}
        if new := [name for name in now if name not in self._known]:
            self._known.update(new)
            warn(
                "buffers-local",
                f"buffers stay local, because the model got them after joining: {name_list(new)}. The export lacks "
                "them; create them before you wrap the optimizer, or save a learner's model",
            )
        masks = [Parameter(name, now[name]) for name in self._mask_digests if name in now]
        found = digests([mask for mask in masks if at_values or mask.real.is_cpu], [])
        if changed := [name for name, digest in found.items() if digest != self._mask_digests[name]]:
            self._mask_digests = {name: one for name, one in self._mask_digests.items() if name not in changed}
            warn(
                "buffers-local",
                f"buffers that were taken for constant masks have changed: {name_list(changed)}. They stay local, and "
                "the export has their first values, so save a learner's model",
            )


def _registered(model: Named) -> list[tuple[str, nn.Module, str]]:
    """Returns the name, the module and the key of every buffer."""
    if not isinstance(model, nn.Module):
        return []
    modules = model.named_modules(remove_duplicate=False)
    found = [(f"{path}.{key}" if path else key, module, key) for path, module in modules for key in module._buffers]
    names = clean_names([name for name, *_ in found] + [name for name, _ in named_tensors(model)])
    return [(name, module, key) for name, (_, module, key) in zip(names, found, strict=False)]


def _matches(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def _patterns(given: LocalBuffers, names: list[str]) -> list[str]:
    if isinstance(given, bool):
        return ["*"] if given else []
    patterns = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    if not all(isinstance(pattern, str) for pattern in patterns):
        raise TypeError(f"local_buffers: expected True, False, or names and patterns like '*.cache', got {given!r}")
    if unused := [pattern for pattern in patterns if not any(_matches(name, pattern) for name in names)]:
        # No error, because a pipeline stage has only some of the model.
        log_warning(
            "unmatched-local-buffer",
            "local_buffers: no buffer matches %s; there are %s",
            name_list(unused),
            name_list(names) or "none",
        )
    return patterns


def is_readable(tensor: Tensor) -> bool:
    if nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.is_quantized or tensor.is_conj():
        return False
    return has_plain_storage(local(tensor)) and not any(one.is_partial() for one in getattr(tensor, "placements", ()))


def _is_quantised(module: nn.Module) -> bool:
    """Returns whether the layer keeps a frozen, quantised weight in its buffers."""
    return any(
        "weight" in key
        and "mask" not in key
        and (one.dtype in INTEGERS or one.element_size() == 1)
        and one.numel() >= _SMALLEST_QUANTISED
        for key, one in module.named_buffers(recurse=False)
    )


def _is_mask(tensor: Tensor) -> bool:
    """Returns whether the buffer looks like a constant attention mask.

    Nothing says whether training will change a buffer, but these patterns are no statistics: 0 and minus infinity, or
    two values that are constant along each diagonal, as in causal and sliding-window attention.
    """
    if (
        is_sharded(tensor)
        or tensor.is_complex()
        or tensor.numel() < _SMALLEST_MASK
        or tensor.nbytes > LARGEST_MASK_BYTES
    ):
        return False
    low, high = tensor.min(), tensor.max()
    if low == high or not ((tensor == low) | (tensor == high)).all():
        return False
    if tensor.dim() < 2 or min(tensor.shape[-2:]) < 3 or not torch.equal(tensor[..., 1:, 1:], tensor[..., :-1, :-1]):
        return float(low) == -math.inf and float(high) == 0 and len(pack_mask(tensor, [])) <= LONGEST_MASK_TEXT
    return bool(tensor[..., 0, 1:].any() or tensor[..., 1:, 0].any())  # a running covariance begins as the identity


def _warn_of_cost(buffers: list[Buffer], parameters: list[Parameter]) -> None:
    numel = sum(buffer.mirror.numel() for buffer in buffers)
    if numel > max(_COSTLY, _COSTLY_SHARE * sum(parameter.tensor.numel() for parameter in parameters)):
        log_warning(
            "large-buffers",
            Advised(
                "buffers add %.1f MB to every sync, above all '%s'. In a new run, register those that training does "
                "not change with persistent=False",
                ", or name them in local_buffers",
            ),
            4e-6 * numel,
            max(buffers, key=lambda buffer: buffer.mirror.numel()).name,
        )
