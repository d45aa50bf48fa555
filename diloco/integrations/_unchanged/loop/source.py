"""Reads from a script's source how long its loop trains.

accelerate is told neither the epochs nor the steps. Yet the learners must divide them, and must have merged their work
before the script goes on to save its model. Nothing is rewritten, and a loop of an unknown form is refused.
"""

from __future__ import annotations

import ast
import ctypes
import inspect
import linecache
import math
import re
import sys
import textwrap
import threading
import traceback
from collections import ChainMap
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import takewhile
from types import FrameType, FunctionType, MethodType
from typing import Any, NamedTuple

from diloco._loop.source import is_installed
from diloco.integrations._shared.manual_rates import sets_rate

FORM = "`for batch in loader`, alone or inside `for epoch in range(...)`"
_LIMIT = "a limit such as `if steps >= max_steps: break`"
_PLUMBING = ("diloco", "accelerate", "tqdm", "rich")
_STARTERS = ("runpy", "fire", "click", "typer", "hydra")  # They call the script, perhaps from loops of their own.
_WRAPPERS = ("enumerate", "tqdm", "track")
_PURE = ("len", "int", "min", "max", "ceil", "range")
_FUNCTIONS = (FunctionType, MethodType, staticmethod, classmethod)
_WRAPPER = """Or leave out --trainer, give each learner its own data (docs/guides/data.md), and wrap the optimizer:
    wrapper = diloco.DiLoCoOptimizer(optimizer, model)
    model, optimizer, loader = accelerator.prepare(model, wrapper, loader)
    wrapper.add_tokens(tokens_in_the_batch)  # before each step"""


class Statement(NamedTuple):
    """A loop that is running in a frame."""

    node: ast.For | ast.While
    frame: FrameType

    def value(self, expression: ast.expr) -> Any:
        """Evaluates a bound of the loop, which may be a property. Raises ValueError for a call that may do more."""
        with suppress(Exception):  # of the script's own objects
            if all(_only_computes(one) for one in ast.walk(expression) if isinstance(one, ast.Call)):
                return eval(ast.unparse(expression), self.frame.f_globals, self.frame.f_locals)
        why = f"it cannot tell the value of `{ast.unparse(expression)}`. Assign that to a variable before the loop"
        raise self.refusal(why)

    def assign(self, target: str, value: Any) -> None:
        """Sets a variable of the loop's frame, an attribute or an item."""
        names = self.frame.f_locals
        if target.isidentifier():
            (names if target in names else self.frame.f_globals)[target] = value
            self.keep_locals()
        else:
            exec(f"{target} = __value", self.frame.f_globals, {**names, "__value": value})

    def keep_locals(self) -> None:
        """Makes changes to `f_locals` take effect. Before Python 3.13, that is only a copy."""
        if sys.version_info < (3, 13):
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self.frame), 0)

    def function(self, call: ast.Call, *, of_script: bool) -> ast.AST | None:
        """Returns the source of the function that is called, if it is known."""
        if type(function := self._look_up(call.func)) in _FUNCTIONS:
            function = getattr(function, "__func__", function)
            with suppress(TypeError, OSError, SyntaxError):
                if not (of_script and is_installed(inspect.getfile(function))):
                    return _parsed(textwrap.dedent(inspect.getsource(function)))
        return None

    def nodes(self, part: ast.AST | None = None, *, of_script: bool = False) -> Iterator[ast.AST]:
        """Yields the code of the loop or of a part, and that of the functions which it calls directly."""
        for node in ast.walk(part or self.node):
            yield node
            if isinstance(node, ast.Call) and (function := self.function(node, of_script=of_script)):
                yield from ast.walk(function)

    def _look_up(self, name: ast.expr) -> Any:
        """Returns what a name stands for, or None. It runs no code, so it does not see through a property."""
        match name:
            case ast.Constant(value):
                return value
            case ast.Name(word):
                return ChainMap(self.frame.f_locals, self.frame.f_globals).get(word)
            case ast.Attribute(owner, word):
                parts = inspect.getattr_static(found := self._look_up(owner), "_modules", None)  # of a torch module
                return inspect.getattr_static(found, word, parts.get(word) if type(parts) is dict else None)
            case ast.Subscript(owner, key) if type(table := self._look_up(owner)) in (dict, list, tuple):
                with suppress(LookupError, TypeError):
                    return table[self._look_up(key)]
        return None

    def scope(self, after: int = 0) -> ast.Module:
        """Returns the statements of the loop's function or module that begin after a line."""
        code = self.frame.f_code
        lines = {line for *_, line in code.co_lines() if line and line > after}
        nodes = ast.walk(_parsed("".join(linecache.getlines(code.co_filename))))
        return ast.Module([one for one in nodes if isinstance(one, ast.stmt) and one.lineno in lines], [])

    def is_running(self, from_line: int = 0) -> bool:
        """Returns whether the script is still within the loop, and not ahead of a line."""
        main = sys._current_frames().get(threading.main_thread().ident or 0)
        return self._is_among(traceback.walk_stack(main), from_line)

    def has_raised(self, error: BaseException | None) -> bool:
        """Returns whether an error, or one that has led to it, came from within the loop."""
        if error is None:
            return False
        return self._is_among(traceback.walk_tb(error.__traceback__)) or self.has_raised(error.__context__)

    def may_swallow_errors(self) -> bool:
        """Returns whether the script can catch an error of the running loop and go on, as if the loop had stopped."""
        for frame, line in takewhile(
            lambda one: _package_of(one[0]) not in _STARTERS, traceback.walk_stack(self.frame)
        ):
            for node in ast.walk(_parsed("".join(linecache.getlines(frame.f_code.co_filename)))):
                is_around = isinstance(node, ast.Try) and node.lineno <= line <= (node.body[-1].end_lineno or 0)
                if is_around and any(map(_swallows, ast.iter_child_nodes(node))):
                    return True
        return False

    def _is_among(self, stack: Iterator[tuple[FrameType, int]], from_line: int = 0) -> bool:
        lines = range(from_line or self.node.lineno, (self.node.end_lineno or 0) + 1)
        return any(frame is self.frame and line in lines for frame, line in stack)

    def refusal(self, why: str) -> ValueError:
        where = f"line {self.node.lineno} of {self.frame.f_code.co_filename}"
        return refusal(f"cannot divide the loop in {where} among learners: {why}")


def refusal(why: str) -> ValueError:
    """Returns the error for a loop that cannot run unchanged. It shows how to change it."""
    return ValueError(f"--trainer {why}. {_WRAPPER}")


def running_loops() -> list[Statement]:
    """Returns the script's loops around the caller, from the innermost on."""
    return [loop for frame in _callers() for loop in _loops_of(frame)]


def training_loops(outside: Sequence[Statement] = ()) -> list[Statement]:
    """Returns the loops around the caller from the innermost on, if that one makes backward passes.

    It leaves out those `outside`, each of whose passes has a training of its own.
    """
    if not (caller := next(_callers(), None)) or not (own := _loops_of(caller)):  # It takes a batch outside any loop.
        return []
    inner = own[0]
    is_its_header = caller.f_lineno < max(inner.node.body[0].lineno, inner.node.lineno + 1)
    if not (is_its_header and any(called(node) == "backward" for node in inner.nodes())):
        return []
    return [inner, *(loop for loop in running_loops()[1:] if loop not in outside)]


def _callers() -> Iterator[FrameType]:
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
    frames_of_script = takewhile(lambda frame: _package_of(frame) not in _STARTERS, frames)
    return (frame for frame in frames_of_script if _package_of(frame) not in _PLUMBING)


def _loops_of(frame: FrameType) -> list[Statement]:
    source = "".join(linecache.getlines(frame.f_code.co_filename))
    return [Statement(node, frame) for node in _loops_at(source, frame.f_lineno)]


class Extent:
    """Describes how long a loop trains.

    Attributes:
        epochs: The numbers of its passes over the loader. Those of a script that has resumed do not begin at 0.
        batches: After how many it leaves, as by `if done >= max_steps: break`.
        early_exits: The conditions under which it leaves for another reason, or tells its ranks to.
        may_stop_in_epoch: Whether it tests one of those between two batches.
        periods: The variables that count its steps through all epochs, each with the batches of one step.
        counted: The batches that the counter of its limit stands for before the first one, as after a resumption.
    """

    def __init__(self, loops: list[Statement], accumulated: int) -> None:
        inner = loops[0]
        if len(loops) > 2 or not isinstance(inner.node, ast.For) or not _takes_all(inner, _bare(inner.node.iter)):
            raise loops[-1].refusal(f"expected {FORM}")
        if any(sets_rate(node) for node in inner.nodes()):
            raise inner.refusal("it sets the learning rate from one learner's steps. Use a scheduler such as LambdaLR")
        self.epochs = _epochs_of(loops[1]) if loops[1:] else range(1)
        counters = dict(_counters(inner.node, []))
        for node in ast.walk(inner.node):
            if isinstance(node, ast.Assign):  # One that is set back counts something else, such as patience.
                counters.pop(ast.unparse(node.targets[0]), None)
        index = index_of(inner.node)
        limits = [test for test in exits(inner.node) if mentions(test, {*counters, index})]
        counters |= {index: []} if len(self.epochs) == 1 else {}
        self.batches = min((_limit_of(inner, test, counters, accumulated) for test in limits), default=math.inf)
        steps = {name for name, conditions in counters.items() if all(map(_is_a_period, conditions))}
        if not limits and any(mentions(test, steps) for test in exits(loops[-1].node)):
            raise loops[-1].refusal(f"expected {_LIMIT} in the loop over the batches too")
        self.early_exits = [test for loop in loops for test in exits(loop.node) if not mentions(test, steps)]
        self.may_stop_in_epoch = any(test in self.early_exits for test in exits(inner.node))
        self.periods: dict[str, int] = {}
        for node in ast.walk(loops[-1].node):
            if isinstance(node, ast.If) and any(called(one) == "set_trigger" for one in ast.walk(node)):
                self.early_exits.append(node.test)
            elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant | ast.Tuple):
                steps = {name for name in steps if not any(mentions(one, {name}) for one in node.targets)}
        for name in steps - {index}:
            with suppress(ValueError, TypeError):
                self.periods[name] = math.prod(_period_of(inner, one, accumulated) for one in counters[name]) or 1
        self.counted = 0
        for name in (name for name in self.periods if any(mentions(test, {name}) for test in limits)):
            with suppress(ValueError, TypeError):
                count = inner.value(ast.parse(name, mode="eval").body)
                self.counted = max(self.counted, count * self.periods[name] if count > 1 else 0)  # Some count from 1.


def _takes_all(loop: Statement, over: ast.expr) -> bool:
    """Whether nothing that may cut or repeat the batches stands between a loop and its loader."""
    if isinstance(over, ast.Call):
        return False
    kind = type(_without_bar(loop.value(over)))
    return kind.__module__ != "itertools" and kind is not zip


def _without_bar(value: Any) -> Any:
    return inspect.getattr_static(value, "iterable", value)  # as of tqdm


def _index_offset(loop: Statement, test: ast.expr) -> int:
    """Returns by how much the number of trained batches exceeds their index where a condition is tested."""
    assert isinstance(loop.node, ast.For)
    call = next(one for one in ast.walk(loop.node.iter) if isinstance(one, ast.Call) and called(one) == "enumerate")
    start = sum(map(loop.value, [*call.args[1:], *(one.value for one in call.keywords)]))
    backwards = [one for one in ast.walk(loop.node) if isinstance(one, ast.Call) and called(one) == "backward"]
    return int(any(one.lineno < test.lineno for one in backwards) - start)


def _limit_of(loop: Statement, test: ast.expr, counters: dict[str, list[ast.expr]], accumulated: int) -> float:
    """Returns after how many batches a condition holds."""
    *guards, last = test.values if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And) else [test]
    if any(loop.value(ast.UnaryOp(ast.Not(), guard)) for guard in guards):
        return math.inf
    match last:
        case ast.Compare(left, [ast.GtE() | ast.Gt() | ast.Eq() as sign], [right]) if ast.unparse(left) in counters:
            if (limit := loop.value(right)) is None or limit < 0:
                return math.inf
            limit += _index_offset(loop, test) if ast.unparse(left) == index_of(loop.node) else 0
            periods = (_period_of(loop, condition, accumulated) for condition in counters[ast.unparse(left)])
            return float(limit + isinstance(sign, ast.Gt)) * math.prod(periods)
    raise loop.refusal(f"expected {_LIMIT}, got `{ast.unparse(test)}`")


def _period_of(loop: Statement, condition: ast.expr, accumulated: int) -> int:
    """Returns in every how many batches a script's condition for a step holds."""
    for node in ast.walk(condition):
        match node:
            case ast.Attribute(attr="sync_gradients"):
                return accumulated
            case ast.BinOp(op=ast.Mod(), right=period):
                return int(loop.value(period))
    raise loop.refusal(f"it cannot tell when it reaches its limit, which depends on `{ast.unparse(condition)}`")


def _counters(node: ast.AST, conditions: list[ast.expr]) -> Iterator[tuple[str, list[ast.expr]]]:
    """Yields the variables that a loop counts up, each with the conditions under which it does."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.AugAssign) and isinstance(child.op, ast.Add):
            is_one = ast.unparse(child.value) == "1"
            yield ast.unparse(child.target), conditions if is_one else [child.value]  # That has no period.
        yield from _counters(child, [*conditions, child.test] if isinstance(child, ast.If) else conditions)


def _epochs_of(loop: Statement) -> range:
    over = _bare(loop.node.iter) if isinstance(loop.node, ast.For) else None
    if isinstance(over, ast.Call) and called(over) in ("range", "trange"):
        epochs = range(*map(loop.value, over.args))
        if len(over.args) != 2 or isinstance(over.args[0], ast.Constant):
            return range(len(epochs))
        first = max(0, epochs.start - ast.unparse(over.args[1]).endswith("+ 1"))
        return range(first, first + len(epochs))
    if over and type(epochs := _without_bar(loop.value(over))) is range:
        return range(len(epochs))
    raise loop.refusal(f"expected {FORM}")


def _only_computes(call: ast.Call) -> bool:
    """Returns whether a call is arithmetic, or looks up a key like `config.get("epochs")` and unlike `queue.get()`."""
    return called(call) in _PURE or (called(call) == "get" and bool(call.args))


@cache
def _parsed(source: str) -> ast.Module:
    return ast.parse(source)


@cache
def _loops_at(source: str, line: int) -> list[ast.For | ast.While]:
    loops = (node for node in ast.walk(_parsed(source)) if isinstance(node, ast.For | ast.While))
    return [node for node in loops if node.lineno <= line <= (node.end_lineno or 0)][::-1]


def exits(node: ast.AST) -> Iterator[ast.expr]:
    """Yields the conditions under which a loop is left. Loops inside it have their own."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and any(
            isinstance(one, ast.Break | ast.Return) for one in child.body + child.orelse
        ):
            yield child.test
        if not isinstance(child, ast.For | ast.While | ast.FunctionDef):
            yield from exits(child)


def _swallows(node: ast.AST) -> bool:
    """Returns whether this is an `except` clause after which a script that has failed goes on."""
    if not isinstance(node, ast.ExceptHandler) or (node.type and ast.unparse(node.type) == "KeyboardInterrupt"):
        return False
    last = node.body[-1]
    return not (isinstance(last, ast.Raise) or (isinstance(last, ast.Expr) and called(last.value) == "exit"))


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def called(node: ast.AST) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _bare(over: ast.expr) -> ast.expr:
    """Returns what a loop goes over, without numbering and progress bars."""
    if isinstance(over, ast.NamedExpr):
        return _bare(over.value)
    return _bare(over.args[0]) if isinstance(over, ast.Call) and called(over) in _WRAPPERS and over.args else over


def index_of(loop: ast.AST) -> str:
    assert isinstance(loop, ast.For)
    is_enumerated = any(called(one) == "enumerate" for one in ast.walk(loop.iter))
    return ast.unparse(loop.target.elts[0]) if is_enumerated and isinstance(loop.target, ast.Tuple) else ""


def _is_a_period(condition: ast.expr) -> bool:
    return bool(re.search("sync_gradients| % ", ast.unparse(condition)))


def mentions(test: ast.expr, names: set[str]) -> bool:
    return any(isinstance(one, ast.expr) and ast.unparse(one) in names for one in ast.walk(test))
