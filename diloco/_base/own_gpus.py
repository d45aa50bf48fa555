"""Keeps a launched script on its learner's GPUs, even if it assigns CUDA_VISIBLE_DEVICES."""

from __future__ import annotations

import os
import sys

from diloco._base.errors import log_warning
from diloco._base.launch import this_launch

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def of_learner() -> list[str]:
    """Returns the GPUs that the launcher has given to this learner on this host."""
    return _listed(this_launch().gpus)


def are_in_use() -> bool:
    """Returns whether this process has opened a context on a GPU, after which its choice of GPUs is final."""
    return "torch" in sys.modules and bool(sys.modules["torch"].cuda.is_initialized())


def translate() -> None:
    """Takes the GPUs that the script has named, or will name, for positions among the learner's own."""
    _guard(_TranslatingEnvironment)


def keep_all() -> None:
    """Lets every rank see all of the learner's GPUs, for a script that was written for one process."""
    _guard(_KeepingEnvironment)


def _guard(kind: type[_TranslatingEnvironment]) -> None:
    if not of_learner():
        return
    os.environ.__class__ = kind
    if (named := os.environ.get(_VISIBLE)) is None:
        return
    if not are_in_use():
        os.environ[_VISIBLE] = named
    elif not set(_listed(named)) <= set(of_learner()):
        text = "the script has opened GPU %s, and its learner has %s. Import diloco before you use a GPU"
        log_warning("gpus-unused", text, named, ",".join(of_learner()))


class _TranslatingEnvironment(os._Environ[str]):
    def __setitem__(self, name: str, value: str) -> None:
        if name == _VISIBLE and (named := _listed(value)) and (chosen := self._choose(named, of_learner())) != named:
            text = "the script's %s=%s becomes %s, of the GPUs that the launcher has given to this learner"
            log_warning("argument-replaced", text, name, value, ",".join(chosen))
            value = ",".join(chosen)
        super().__setitem__(name, value)

    def _choose(self, named: list[str], own: list[str]) -> list[str]:
        if not own or set(named) <= set(own):
            return named
        places = (int(one) if one.isdecimal() else at for at, one in enumerate(named))
        return list(dict.fromkeys(own[place % len(own)] for place in places))


class _KeepingEnvironment(_TranslatingEnvironment):
    def _choose(self, named: list[str], own: list[str]) -> list[str]:
        return own


def _listed(value: str) -> list[str]:
    return [one for one in map(str.strip, value.split(",")) if one not in ("", "-1")]
