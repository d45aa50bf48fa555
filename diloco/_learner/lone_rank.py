"""Lets a lone rank without a GPU take its script's branch for one process, where the other would start NCCL."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch

from diloco._base.config import variable


def hide_rank(*, unless: Callable[[], bool]) -> None:
    """Answers "no" to the question whether RANK is set. Code that needs its value and has no default still gets it."""

    def is_hidden(name: object) -> bool:
        return name == "RANK" and not (unless() or torch.cuda.is_available())

    class WithoutRank(os._Environ[str]):
        def get(self, name: str, default: Any = None) -> Any:
            return default if default is not None and is_hidden(name) else super().get(name, default)

        def __contains__(self, name: object) -> bool:
            return not is_hidden(name) and super().__contains__(name)

    if variable("WORLD_SIZE") == "1" and type(os.environ) is os._Environ:  # Another class stands for given GPUs.
        os.environ.__class__ = WithoutRank
