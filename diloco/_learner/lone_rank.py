"""Lets a lone rank without a GPU take its script's branch for one process, where the other would start NCCL."""

from __future__ import annotations

import linecache
import os
import sys
from typing import Any

import torch

from diloco._base.config import variable


def hide_rank() -> None:
    """Answers "no" when such a script asks whether RANK is set. Libraries, and code that needs its value, see it."""
    if variable("WORLD_SIZE") == "1" and type(os.environ) is os._Environ:  # Another class stands for given GPUs.
        os.environ.__class__ = _WithoutRank


class _WithoutRank(os._Environ[str]):
    def get(self, name: str, default: Any = None) -> Any:
        return default if default is not None and _is_hidden(name) else super().get(name, default)

    def __contains__(self, name: object) -> bool:
        return not _is_hidden(name) and super().__contains__(name)


def _is_hidden(name: object) -> bool:
    if name != "RANK":
        return False
    frame = sys._getframe(2)
    if frame.f_back and frame.f_globals is vars(os):  # getenv()
        frame = frame.f_back
    file = frame.f_code.co_filename
    is_script = "-packages/" not in file and not frame.f_globals.get("__name__", "").startswith("diloco.")
    return is_script and "nccl" in "".join(linecache.getlines(file)).lower() and not torch.cuda.is_available()
