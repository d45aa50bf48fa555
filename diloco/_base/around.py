"""Hooks for the objects of libraries that offer none."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack
from types import ModuleType
from typing import Any

_undoing: list[ExitStack] = []


def undo_with(stack: ExitStack) -> None:
    """Lets the closing of `stack` remove all hooks that are made from now until then."""
    _undoing.append(stack)
    stack.callback(_undoing.remove, stack)


def around(owner: Any, method: str, function: Callable[..., Any]) -> None:
    """Makes `owner.method(...)` call `function(the former method, ...)`, for this object only."""
    former = getattr(owner, method)
    replace(owner, method, functools.update_wrapper(functools.partial(function, former), former))


def around_all(kind: object, method: str, function: Callable[..., Any]) -> None:
    """Does what around() does for every object of a class, which becomes the second argument of `function`.

    It also takes a module and the name of one of its functions. One that is missing is left alone, because a script may
    import an old version of a library that it does not train with.
    """
    if (former := getattr(kind, method, None)) is None:
        return
    changed = functools.wraps(former)(lambda *given, **named: function(former, *given, **named))
    if isinstance(kind, ModuleType):  # That is where pickle must find it.
        changed.__module__ = kind.__name__
    replace(kind, method, changed)


def replace(owner: Any, name: str, value: Any) -> None:
    """Sets an attribute as a hook."""
    for stack in _undoing:
        if name in vars(owner):
            stack.callback(setattr, owner, name, vars(owner)[name])
        else:
            stack.callback(delattr, owner, name)
    setattr(owner, name, value)
