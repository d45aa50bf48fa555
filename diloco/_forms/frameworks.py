"""Finds the framework of a model, and the form in which that stores it."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from diloco._forms import hugging_face
from diloco._forms.form import Entry, Form
from diloco._forms.subject import Subject, saved_tensors
from diloco.parameters import without_wrappers

Describe = Callable[[Subject, Path], Form]  # It writes the framework's small files into the folder.


def framework_of(model: nn.Module) -> tuple[nn.Module, Describe] | None:
    """The outermost module that a framework saves and that has all trainable parameters."""
    known: list[tuple[str, str, Describe]] = [
        ("lightning.pytorch", "LightningModule", _lightning),
        ("pytorch_lightning", "LightningModule", _lightning),
        ("torchtitan.protocols.model", "BaseModel", _torchtitan),
        ("peft", "PeftModel", hugging_face.describe),
        ("transformers.modeling_utils", "PreTrainedModel", hugging_face.describe),
    ]
    classes = [(getattr(sys.modules.get(library), name, ()), describe) for library, name, describe in known]
    trained = {one for one in model.parameters() if one.requires_grad}
    found = ((module, describe) for module in model.modules() for kind, describe in classes if isinstance(module, kind))
    return next((pair for pair in found if trained <= set(pair[0].parameters())), None)


def _lightning(subject: Subject, others: Path) -> Form:
    module = subject.module
    library = sys.modules.get("lightning.pytorch") or sys.modules["pytorch_lightning"]
    kept = {name: value for name, value in module.hparams.items() if _loads_safely(value)}
    rest = {"pytorch-lightning_version": library.__version__, "epoch": 0, "global_step": 0}
    if kept:
        rest |= {"hyper_parameters": kept, "hparams_name": getattr(module, "_hparams_name", None)}
    torch.save(rest, others / "model.ckpt")
    # A module that compiles one of its parts expects that part's prefix.
    names = (name.replace("_checkpoint_wrapped_module.", "") for name, _ in saved_tensors(module))
    entries = {name: subject.entries[without_wrappers(name)] for name in names}
    more = "".join(f", {name}=..." for name in module.hparams if name not in kept)
    return Form("lightning", entries, f"{subject.class_name}.load_from_checkpoint(PATH{more})")


def _loads_safely(value: object) -> bool:
    try:
        torch.save(value, file := io.BytesIO())
        torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    except Exception:  # Pickling runs the value's own code.
        return False
    return True


def _torchtitan(subject: Subject, _: Path) -> Form:
    entries = dict(subject.entries)
    for path, module in subject.module.named_modules():
        prefix = without_wrappers(f"{path}.")
        for hook in module._state_dict_hooks.values():
            if getattr(hook, "__module__", "").startswith("torchtitan."):
                for name in [name for name in entries if name.startswith(prefix)]:
                    entries |= _split_by(hook, module, prefix, name, entries.pop(name))
    return Form("torchtitan", entries, "torchtitan's --checkpoint.enable --checkpoint.initial-load-path PATH")


def _split_by(hook: Any, module: nn.Module, prefix: str, name: str, whole: Entry) -> Mapping[str, Entry]:
    """torchtitan saves a fused weight as its parts. The hook gets the numbers of the rows, and shows where they go."""
    width = whole.shape[-1] if len(whole.shape) > 1 else 1
    narrow = torch.Size([*whole.shape[:-1], 1] if len(whole.shape) > 1 else whole.shape)
    state = {name: torch.arange(narrow.numel(), device="cpu").view(narrow)}
    try:
        hook(module, state, prefix, {})
    except KeyError:  # It is the hook of another weight.
        return {name: whole}
    return {
        key: Entry(
            whole.source,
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
