"""What an integration knows about a model, and the model does not show. Set it before the first step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn

from diloco._learner.template.subject import Describe

OUTSIDE = "outside_model"  # It begins the names of trained parameters that are no part of the model.


@dataclass
class Hints:
    tokenizer: Any = None  # or a processor, of this module or of one inside it
    original: nn.Module | None = None  # the model of which this one is only a view, with the same names
    describe: Describe | None = None  # for a framework that only its integration knows


_hints: WeakKeyDictionary[nn.Module, Hints] = WeakKeyDictionary()


def hints_of(model: nn.Module) -> Hints:
    return _hints.setdefault(model, Hints())


def given_tokenizer(model: nn.Module) -> Any:
    inside = set(model.modules())
    return next((one.tokenizer for key, one in _hints.items() if key in inside and one.tokenizer is not None), None)
