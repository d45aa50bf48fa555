"""The options of Learner and DiLoCoOptimizer. The docstring of Learner explains them."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple, TypeVar

from diloco._base import config
from diloco._model.claimed import refuse_claimed
from diloco._model.island import Ranks
from diloco._model.parameters import Named, Parameter, collect, named_tensors, repeatable
from diloco._model.values.masters import Masters, paired
from diloco._model.values.untrained import LocalBuffers

_Init = TypeVar("_Init", bound=Callable[..., None])


@dataclass(frozen=True)
class LearnerOptions:
    syncer: str | None = None
    learner_id: str | None = None
    run_id: str | None = None
    ledger_dir: str | os.PathLike[str] | None = None
    key_file: str | os.PathLike[str] | None = None
    syncer_key_file: str | os.PathLike[str] | None = None
    give_up_after_s: float = 0.0
    join_timeout_s: float | None = None
    island: Ranks = None
    split_replicas: bool | None = False
    device_kernels: bool = True
    masters: Masters = None
    local_buffers: LocalBuffers = False
    settings: Mapping[str, config.SettingValue] = field(default_factory=dict)  # all other keywords

    @classmethod
    def of(cls, syncer: str | None, keywords: Mapping[str, Any]) -> LearnerOptions:
        settings = {name: value for name, value in keywords.items() if name not in OPTIONS}
        return cls(syncer, **{name: keywords[name] for name in keywords if name in OPTIONS}, settings=settings)


OPTIONS = tuple(option.name for option in fields(LearnerOptions) if option.name != "settings")


def takes_options(init: _Init) -> _Init:
    """Lists the options in the signature of a constructor that takes them as **options, for help() and inspect."""
    signature = inspect.signature(init)
    *own, rest = signature.parameters.values()
    options = [
        inspect.Parameter(option.name, inspect.Parameter.KEYWORD_ONLY, default=option.default, annotation=option.type)
        for option in fields(LearnerOptions)
        if option.name in OPTIONS and option.name not in signature.parameters
    ]
    init.__signature__ = signature.replace(parameters=[*own, *options, rest.replace(name="settings")])  # type: ignore[attr-defined]
    return init


class Selection(NamedTuple):
    """A model with the parameters that take part. An optimizer makes its own and passes it in place of the model."""

    model: Named
    parameters: list[Parameter]


def select(model: Named | Selection, masters: Masters) -> Selection:
    """Returns all trainable parameters, unless they are selected already."""
    if isinstance(model, Selection):
        return model
    model = repeatable(model)
    refuse_claimed(tensor for _, tensor in named_tensors(model))
    parameters = collect(model, paired(model, masters))
    if not parameters:
        raise ValueError("nothing to synchronise: no parameter requires grad; unfreeze what is to be trained first")
    return Selection(model, parameters)
