"""Fits a script that was written for one process to the ranks and GPUs of its learner."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from diloco._base import own_gpus
from diloco._base.around import around_all
from diloco._base.config import variable
from diloco._base.errors import log_warning
from diloco._base.imports import after_import
from diloco._base.old_python import add_note

_OF_ONE_PROCESS = ("auto", "balanced", "balanced_low_0", "sequential", "cuda:0", 0, {"": 0}, {"": "cuda:0"})


def ranks_of_learner() -> int:
    return int(variable("WORLD_SIZE", "1"))


def fit_devices() -> None:
    if ranks_of_learner() > 1:
        own_gpus.keep_all()
        after_import("transformers.modeling_utils", lambda module: _load_on_own_gpu(module.PreTrainedModel))
    else:
        after_import("accelerate.accelerator", lambda module: _leave_out_ddp(module.Accelerator))


def explain_wrapper(error: Exception) -> None:
    """Adds the remedy to the error of a script that looks for its model's attributes on the DDP wrapper."""
    if isinstance(error, AttributeError) and isinstance(error.obj, DistributedDataParallel):
        add_note(
            error,
            f"A learner with several ranks wraps its model. Read `model.module.{error.name}`, or launch with --ranks 1 "
            "and as many --learners as there are GPUs",
        )


def device_map_of_rank(given: Any) -> Any:
    """Returns the map that keeps this rank's copy of a model off the GPUs of the other ranks."""
    if given not in _OF_ONE_PROCESS or not torch.cuda.is_available():
        return given
    text = "each rank loads the model onto its own GPU, in place of device_map=%r. If it needs several, give --ranks 1"
    log_warning("argument-replaced", text, given)
    return {"": int(variable("LOCAL_RANK"))}


def _load_on_own_gpu(kind: Any) -> None:
    load = kind.from_pretrained.__func__

    @wraps(load)
    def from_pretrained(*arguments: Any, **options: Any) -> Any:
        if "device_map" in options:
            options["device_map"] = device_map_of_rank(options["device_map"])
        return load(*arguments, **options)

    kind.from_pretrained = classmethod(from_pretrained)


def _leave_out_ddp(kind: Any) -> None:
    for method in ("prepare", "prepare_model"):
        around_all(kind, method, _prepare_alone)


def _prepare_alone(prepare: Callable[..., Any], accelerator: Any, /, *given: Any, **more: Any) -> Any:
    """Prepares a lone rank's model without DDP, as under plain `python`.

    On a GPU, accelerate takes any process of torchrun for one of several. It would refuse a model that is spread over
    GPUs, hide the attributes of any other behind the wrapper, and keep a second copy of the gradients.
    """
    state, kind = accelerator.state, accelerator.state.distributed_type
    if kind.value.startswith("MULTI_"):
        state.distributed_type = type(kind).NO
    try:
        return prepare(accelerator, *given, **more)
    finally:
        state.distributed_type = kind
