"""Learners inside other people's training loops. Each module imports its library when it is first used:

    diloco.integrations.transformers   Hugging Face Trainer
    diloco.integrations.lightning      Lightning Trainer
    diloco.integrations.deepspeed      a DeepSpeed engine in a loop of your own
    diloco.integrations.torchtitan     a program that runs a torchtitan configuration

Loops over accelerate, and loops of your own, need nothing from here: docs/reference/frameworks.md shows them.
"""

from importlib import import_module
from types import ModuleType

_MODULES = ("transformers", "lightning", "deepspeed", "torchtitan")


def __getattr__(name: str) -> ModuleType:
    if name in _MODULES:
        return import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}; it has {', '.join(map(repr, _MODULES))}")
