"""Finds the framework of a model, and describes how that stores it."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import torch
from torch import nn

from diloco._checkpoint.export.template import Template
from diloco._learner.template import hugging_face
from diloco._learner.template.hints import hints_of
from diloco._learner.template.subject import Describe, Subject, saved_tensors
from diloco._model.parameters import without_wrappers


def framework_of(model: nn.Module) -> tuple[nn.Module, Describe] | None:
    """Finds the outermost module that a framework saves and that has all trainable parameters."""
    if given := hints_of(model).describe:
        return model, given
    known: list[tuple[str, str, Describe]] = [
        ("lightning.pytorch", "LightningModule", _lightning),
        ("pytorch_lightning", "LightningModule", _lightning),
        ("peft", "PeftModel", hugging_face.describe),
        ("transformers.modeling_utils", "PreTrainedModel", hugging_face.describe),
    ]
    classes = [(getattr(sys.modules.get(library), name, ()), describe) for library, name, describe in known]
    trained = {one for one in model.parameters() if one.requires_grad}
    found = ((module, describe) for module in model.modules() for kind, describe in classes if isinstance(module, kind))
    return next((pair for pair in found if trained <= set(pair[0].parameters())), None)


def _lightning(subject: Subject, others: Path) -> Template:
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
    return Template("lightning", entries, f"{subject.class_name}.load_from_checkpoint(PATH{more})")


def _loads_safely(value: object) -> bool:
    try:
        torch.save(value, file := io.BytesIO())
        torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    except Exception:  # Pickling runs the value's own code.
        return False
    return True
