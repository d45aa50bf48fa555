"""Fits a script that was written for one process to the ranks and GPUs of its learner."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import Any

import torch

from diloco._base.config import variable
from diloco._base.errors import log_warning
from diloco.integrations._around import around_all
from diloco.integrations._unchanged.imports import after_import
from diloco.integrations._unchanged.script import UnchangedScript

_OF_ONE_PROCESS = ("auto", "balanced", "balanced_low_0", "sequential", "cuda:0", 0, {"": 0}, {"": "cuda:0"})


def ranks_of_learner() -> int:
    return int(variable("WORLD_SIZE", "1"))


def fit_devices(script: UnchangedScript) -> None:
    if ranks_of_learner() > 1:
        after_import("transformers.modeling_utils", lambda module: _load_on_own_gpu(module.PreTrainedModel))
    else:
        prepare = partial(_prepare_alone, script)
        after_import("accelerate.accelerator", lambda module: around_all(module.Accelerator, "prepare", prepare))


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


def _prepare_alone(
    script: UnchangedScript, prepare: Callable[..., Any], accelerator: Any, /, *given: Any, **more: Any
) -> Any:
    """Prepares a lone rank's model without DDP, as under plain `python`.

    accelerate takes any process of torchrun for one of several. It would refuse a model that is spread over GPUs, and
    hide the attributes of a loop's model behind the wrapper.
    """
    state, kind = accelerator.state, accelerator.state.distributed_type
    is_spread = any(isinstance(one, torch.nn.Module) and accelerator.verify_device_map(one) for one in given)
    if kind.value.startswith("MULTI_") and (is_spread or not script.has_trained):
        state.distributed_type = type(kind).NO
    try:
        return prepare(accelerator, *given, **more)
    finally:
        state.distributed_type = kind
