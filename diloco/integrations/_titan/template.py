"""The template of a torchtitan model, whose checkpoints have other tensors than its modules."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from diloco._loop.toolkit import Entry, Subject, Template, without_wrappers


def describe(subject: Subject, _: Path) -> Template:
    entries = dict(subject.entries)
    for path, module in subject.module.named_modules():
        prefix = without_wrappers(f"{path}.")
        for hook in module._state_dict_hooks.values():
            if getattr(hook, "__module__", "").startswith("torchtitan."):
                for name in [name for name in entries if name.startswith(prefix)]:
                    entries |= _split_by(hook, module, prefix, name, entries.pop(name))
    return Template("dcp", entries, "torchtitan's --checkpoint.enable --checkpoint.initial-load-path PATH")


def _split_by(hook: Any, module: nn.Module, prefix: str, name: str, fused: Entry) -> Mapping[str, Entry]:
    """Returns the entries that a state_dict hook makes of a weight.

    torchtitan saves a fused weight as its parts. The hook gets the numbers of the rows, and shows where they go.
    """
    width = fused.shape[-1] if len(fused.shape) > 1 else 1
    narrow = torch.Size([*fused.shape[:-1], 1] if len(fused.shape) > 1 else fused.shape)
    state = {name: torch.arange(narrow.numel(), device="cpu").view(narrow)}
    try:
        hook(module, state, prefix, {})
    except KeyError:  # It is the hook of another weight.
        return {name: fused}
    return {
        key: Entry(
            fused.source,
            [*rows.shape[:-1], *(size * width for size in rows.shape[-1:])],
            [count * width for count in _period_of(key, rows.flatten(), narrow.numel())],
        )
        for key, rows in state.items()
    }


def _period_of(key: str, rows: Tensor, total: int) -> tuple[int, int, int]:
    blocks = 1 + int((rows.diff() != 1).sum())
    first, length = int(rows[0]), len(rows) // blocks
    if not torch.equal(rows, torch.arange(total, device="cpu").view(blocks, -1)[:, first : first + length].flatten()):
        raise ValueError(f"'{key}' is not a regular part of a fused weight")
    return first, length, total // blocks
