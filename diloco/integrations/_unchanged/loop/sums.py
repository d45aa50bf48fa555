"""Keeps a mean such as `total / len(loader)` true, although a learner adds up only its part of an epoch."""

from __future__ import annotations

import ast
import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, TypeGuard

from torch import Tensor

from diloco.integrations._unchanged.loop.dataflow import assigned
from diloco.integrations._unchanged.loop.source import Statement, called, mentions


class EpochSums:
    """Finds the sums over an epoch's batches that the script divides by the size of the whole epoch.

    Raises ValueError for one that cannot be scaled to that size.
    """

    def __init__(self, loops: list[Statement], sizes: list[float]) -> None:
        """`sizes` has the batches, the steps and the samples of an epoch."""
        inner, outer = loops[0], loops[-1]
        self._sizes, self._names = sizes, set[str]()
        rest = inner.scope(after=inner.node.end_lineno or 0)
        counts = {*assigned(inner.node), *(name for name, _ in _gathered(inner.node))}
        for name, step in _gathered(inner.node):
            if not _begins_anew(name, loops):
                continue
            divisions = list(_divisions_of(name, rest))
            by_size = [node for node, divisor in divisions if self.is_size(inner, divisor)]
            by_count = [node for node, divisor in divisions if any(mentions(one, counts) for one in divisor)]
            by_size += [one for one in ast.walk(step) if _divides(one) and self.is_size(inner, [one.right])]
            if by_size and (by_count or isinstance(step, ast.Call)):
                raise _refusal(inner, by_size[0])
            if by_size:
                self._names.add(name)
            elif inner.frame is not outer.frame and not divisions and _is_returned(name, rest):
                for node, divisor in _divisions_of(inner.frame.f_code.co_name, outer.node):
                    if self.is_size(outer, divisor):
                        raise _refusal(inner, node)

    def is_size(self, loop: Statement, divisor: list[ast.expr]) -> bool:
        """Returns whether a part of these expressions has the size of an epoch as its value."""
        for part in (part for one in divisor for part in ast.walk(one)):
            with suppress(ValueError):
                value = loop.value(part) if isinstance(part, ast.Name | ast.Attribute | ast.Call) else None
                if type(value) is int and any(abs(value - size) < 1 < size for size in self._sizes):
                    return True
        return False

    def scale(self, loop: Statement, batches: int) -> None:
        """Makes the sums over so many batches those of a whole epoch."""
        for name in self._names if batches else ():
            with suppress(ValueError, TypeError):  # The script has not come to give it a number.
                value = loop.value(ast.parse(name, mode="eval").body)
                loop.assign(name, _scaled(value, math.ceil(self._sizes[0]) / batches))


def _gathered(loop: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yields the variables that a loop adds or appends to, each with the statement or the call that does."""
    for node in ast.walk(loop):
        match node:
            case ast.AugAssign(target, ast.Add()):
                yield _variable(target), node
            case ast.Assign([target], ast.BinOp(op=ast.Add()) as value) if mentions(value, {ast.unparse(target)}):
                yield _variable(target), node
            case ast.Call(ast.Attribute(owner, "append" | "extend")):
                yield _variable(owner), node


def _variable(target: ast.expr) -> str:
    """Returns the name of a sum. For `sums[key]` that is the whole container, unless the key is a literal."""
    is_any = isinstance(target, ast.Subscript) and not isinstance(target.slice, ast.Constant)
    return ast.unparse(target.value if isinstance(target, ast.Subscript) and is_any else target)


def _begins_anew(name: str, loops: list[Statement]) -> bool:
    """Returns whether the script sets the variable back once in each epoch."""
    inner, outer = loops[0], loops[-1]
    if any(_sets_back(node, name) for node in ast.walk(inner.node)):
        return False
    around = [outer.node] if inner.frame is outer.frame else [outer.node, inner.scope()]
    return inner is outer or any(_sets_back(node, name) for code in around for node in ast.walk(code))


def _sets_back(node: ast.AST, name: str) -> bool:
    names = {name, name.partition("[")[0]}
    if not isinstance(node, ast.Assign) or mentions(node.value, names):
        return False
    parts = (part for one in node.targets for part in (one.elts if isinstance(one, ast.Tuple) else [one]))
    return any(ast.unparse(part) in names for part in parts)


def _divisions_of(name: str, code: ast.AST) -> Iterator[tuple[ast.AST, list[ast.expr]]]:
    """Yields the divisions of a variable or a function's result, each with all that the divisor is computed from."""
    nodes = list(ast.walk(code))
    end = min((node.lineno for node in nodes if isinstance(node, ast.Assign) and _sets_back(node, name)), default=None)
    for node in nodes:
        match node:
            case ast.BinOp(left, ast.Div(), right) | ast.AugAssign(left, ast.Div(), right):
                is_meant = any(
                    mentions(one, {name}) or any(called(part) == name for part in ast.walk(one))
                    for one in _sources(left, nodes)
                )
                if is_meant and (end is None or node.lineno < end):
                    yield node, _sources(right, nodes)


def _sources(value: ast.expr, nodes: list[ast.AST]) -> list[ast.expr]:
    """Returns an expression, and those that earlier lines give to its variables. It stops at quotients."""
    found = [value]
    for one in found:
        for node in nodes:
            match node:
                case ast.Assign([target], source) | ast.For(target, source) | ast.comprehension(target, source):
                    is_earlier = isinstance(node, ast.comprehension) or source.lineno < one.lineno
                    is_new = source not in found and not any(map(_divides, ast.walk(source)))
                    if is_earlier and is_new and mentions(one, set(assigned(target))):
                        found.append(source)
    return found


def _divides(node: ast.AST) -> TypeGuard[ast.BinOp]:
    return isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div)


def _is_returned(name: str, code: ast.AST) -> bool:
    return any(isinstance(one, ast.Return) and one.value and mentions(one.value, {name}) for one in ast.walk(code))


def _scaled(value: Any, factor: float) -> Any:
    if isinstance(value, dict):
        value.update({key: _scaled(one, factor) for key, one in value.items()})
        return value
    if isinstance(value, list):
        return [_scaled(one, factor) for one in value]
    if isinstance(value, Tensor) and not value.is_floating_point():
        return (value * factor).round().to(value.dtype)
    return round(value * factor) if isinstance(value, int) else value * factor


def _refusal(loop: Statement, division: ast.AST) -> ValueError:
    return loop.refusal(
        f"`{ast.unparse(division)}` in line {getattr(division, 'lineno', 0)} divides what one learner has gathered by "
        "the size of the whole epoch. Count the batches or the samples in the loop, and divide by that count"
    )
