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

_SENTENCE_MODELS = ("SentenceTransformer", "SparseEncoder", "CrossEncoder")


def framework_of(model: nn.Module) -> tuple[nn.Module, Describe] | None:
    """Finds the outermost module that a framework saves and that has all trainable parameters."""
    if given := hints_of(model).describe:
        return model, given
    known: list[tuple[str, str, Describe]] = [
        ("lightning.pytorch", "LightningModule", _lightning),
        ("pytorch_lightning", "LightningModule", _lightning),
        *(("sentence_transformers", name, _sentence_model) for name in _SENTENCE_MODELS),
        ("peft", "PeftModel", hugging_face.describe),
        ("transformers.modeling_utils", "PreTrainedModel", hugging_face.describe),
    ]
    classes = [(getattr(sys.modules.get(library), name, ()), describe) for library, name, describe in known]
    trained = {one for one in model.parameters() if one.requires_grad}
    found = ((module, describe) for module in model.modules() for kind, describe in classes if isinstance(module, kind))
    return next((pair for pair in found if trained <= set(pair[0].parameters())), None)


def _sentence_model(subject: Subject, others: Path) -> Template:
    """Describes the transformer inside a model of sentence-transformers, which saves its pooling and prompts itself."""
    model = subject.module
    inner = model.transformers_model
    prefix = next((f"{without_wrappers(path)}." for path, one in model.named_modules() if one is inner), None)
    if prefix is None:
        raise ValueError("expected a model of transformers in it")
    inner.save_pretrained = lambda *_, **__: None  # Its weights come from the run.
    try:
        model.save(str(others), create_model_card=False)
    finally:
        del inner.save_pretrained
    entries = {name.removeprefix(prefix): one for name, one in subject.entries.items() if name.startswith(prefix)}
    template = hugging_face.describe(subject._replace(module=inner, entries=entries), others)
    return template._replace(load=f"sentence_transformers.{subject.class_name}(PATH)")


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
