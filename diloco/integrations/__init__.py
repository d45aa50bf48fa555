"""Learners inside other people's training loops. Each module imports its library when it is first used:

    diloco.integrations.transformers   Hugging Face Trainer
    diloco.integrations.lightning      Lightning Trainer

Loops over accelerate, and loops of your own, need nothing from here: docs/guides/frameworks.md shows them.
"""

from importlib import import_module
from types import ModuleType


def __getattr__(name: str) -> ModuleType:
    if name in ("transformers", "lightning"):
        return import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}; it has 'transformers' and 'lightning'")
