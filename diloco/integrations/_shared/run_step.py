"""Shows the run's step as `global_step` to those methods of a Trainer's script that anneal a value by it.

All other code sees one learner's steps, because it acts on their multiples and names checkpoints after them.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from diloco._base.around import replace
from diloco._loop.source import is_installed
from diloco._loop.toolkit import trackers
from diloco.integrations._shared.step_uses import Use, uses_of

_FRAMEWORKS = ("builtins", "diloco", "lightning", "pytorch_lightning", "torch", "transformers")
_TRAINS = re.compile("compute_loss|forward|training_step|step_begin|batch_start")


class _Method(NamedTuple):
    kind: type
    name: str
    anneals: bool  # Otherwise it counts steps.


def _methods_with_step(objects: Iterable[object]) -> list[_Method]:
    """Lists the methods that need one of the two steps. Raises ValueError for one of the script that needs both."""
    kinds = dict.fromkeys(kind for one in objects for kind in type(one).__mro__ if _package_of(kind) not in _FRAMEWORKS)
    return [method for kind in kinds for name in vars(kind) for method in _classified(kind, name)]


def _package_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _classified(kind: type, name: str) -> Iterator[_Method]:
    function = member.fget if isinstance(member := vars(kind)[name], property) else member
    if name == "global_step" or not inspect.isfunction(function):
        return
    with suppress(AttributeError, OSError, SyntaxError):  # It has no source.
        if "global_step" not in (code := inspect.unwrap(function).__code__).co_names:
            return
        source = textwrap.dedent(inspect.getsource(function))
        uses = dict(uses_of(ast.parse(source), lambda node: getattr(node, "attr", "") == "global_step"))
        if Use.ANNEALS in uses and Use.COUNTS in uses and not is_installed(code.co_filename):
            raise ValueError(
                f"the run cannot divide among learners a script whose {kind.__name__}.{name}() needs the run's step "
                f"in `{ast.unparse(uses[Use.ANNEALS])}`, and one learner's in `{ast.unparse(uses[Use.COUNTS])}`. Move "
                "the first into a method of its own, which reads global_step itself"
            )
        finds_files = re.search("checkpoint-|PREFIX_CHECKPOINT_DIR", source)
        if Use.COUNTS in uses or finds_files or _package_of(kind) == "trl":  # TRL counts its generations by it.
            yield _Method(kind, name, anneals=False)
        elif Use.ANNEALS in uses or (Use.PASSES in uses and _TRAINS.search(name)):
            yield _Method(kind, name, anneals=True)


class RunStep:
    """Moves `global_step` for the time of a method. Make it before anything else has wrapped those of the objects."""

    def __init__(self, objects: Iterable[object]) -> None:
        self._ahead = 0  # of the learner's own step, at present
        self.follow(int, int, lambda _: None)
        methods = _methods_with_step(objects)
        for kind, name, anneals in methods if any(one.anneals for one in methods) else ():
            member = vars(kind)[name]
            if isinstance(member, property):
                replace(kind, name, member.getter(self._wrapped(member.fget, anneals)))
            else:
                replace(kind, name, self._wrapped(member, anneals))

    def follow(self, of_run: Callable[[], int], get: Callable[[], int], set_to: Callable[[int], None]) -> None:
        """Begins to show the step `of_run`. The other two functions read and write `global_step`."""
        self._of_run, self._get, self._set_to = of_run, get, set_to
        trackers.renumbers = True

    def _wrapped(self, function: Any, anneals: bool) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            before = self._ahead
            self._go_ahead(self._of_run() - (self._get() - before) if anneals else 0)
            try:
                return function(*arguments, **options)
            finally:
                self._go_ahead(before)

        return call

    def _go_ahead(self, steps: int) -> None:
        self._set_to(self._get() - self._ahead + steps)
        self._ahead = steps
