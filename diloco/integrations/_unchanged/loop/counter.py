"""Lets the counter by which a loop anneals a value or saves its checkpoints count the steps of all learners.

A script takes its place from a checkpoint's number when it resumes, also without diloco.
"""

from __future__ import annotations

import ast
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from diloco.integrations._shared.step_uses import Use, uses_of
from diloco.integrations._unchanged.loop.dataflow import assigned
from diloco.integrations._unchanged.loop.source import Statement, called, exits, index_of, mentions


class RunCounter(NamedTuple):
    """A variable that counts steps, and the numbers with which the loop compares it.

    Attributes:
        periods: The script acts on the multiples of these, so the counter does not pass over the last one.
        stride: The counter jumps by multiples of this, so that the script can still take means over that many steps.
    """

    name: str
    periods: frozenset[int]
    stride: int

    def before_step(self, count: int, of_run: int) -> int:
        """Returns the value that it is to have before a step, when the run has made so many."""
        if any(count % period == 0 for period in self.periods):  # Some scripts test it before they count.
            return count
        stops = ((of_run + 1) // period * period - 1 for period in self.periods)
        jump = min([of_run, *(stop for stop in stops if stop >= count)]) - count
        return count + max(0, jump) // self.stride * self.stride


def run_counter(loops: list[Statement], counters: Collection[str], *, can_move: bool = True) -> RunCounter | None:
    """Returns the counter by which a loop over batches anneals or calls save_state(), if it is safe to move.

    Raises ValueError if the loop would anneal by the steps of one learner.
    """
    loop = loops[0]
    saving = [
        one.test
        for one in loop.nodes(of_script=True)
        if isinstance(one, ast.If) and _calls(loop.nodes(one), "save_state")
    ]
    annealing = {name: use for name in sorted(counters) for use in _annealing(loop, name)}
    name = min(annealing or [name for name in counters if any(mentions(test, {name}) for test in saving)], default="")
    counter = _if_movable(loops, name) if can_move else None
    for other, use in annealing.items():
        if not counter or other != name:
            raise _refusal(loop, use)
    return counter


def refuse_annealing_by_index(loop: Statement, is_size: Callable[[ast.expr], bool], *, has_epochs: bool) -> None:
    """Raises ValueError if the loop anneals by the index of its batch, which ends at one learner's part of an epoch."""
    index = index_of(loop.node)
    parts = [one for one in ast.walk(loop.node) if isinstance(one, ast.BinOp) and isinstance(one.op, ast.Div)]
    if not has_epochs or any(mentions(one.left, {index}) and is_size(one.right) for one in parts):
        for use in _annealing(loop, index):
            raise _refusal(loop, use)


def _refusal(loop: Statement, use: ast.AST) -> ValueError:
    return loop.refusal(
        f"`{ast.unparse(use)}` would follow the steps of one learner, and so stop short. Take it from a counter that "
        "begins before the first epoch and is no divisor, and launch without --max-tokens"
    )


def _annealing(loop: Statement, name: str) -> Iterator[ast.AST]:
    """Yields where the loop, or a function to which it gives the variable, anneals by it. Its limit does not count."""
    limits = {node for test in exits(loop.node) for node in ast.walk(test)}
    for use, node in uses_of(loop.node, lambda one: one not in limits and ast.unparse(one) == name):
        if use is Use.ANNEALS:
            yield node
        elif isinstance(node, ast.Call) and (function := loop.function(node, of_script=True)):
            names = [one.arg for one in ast.walk(function) if isinstance(one, ast.arg) and one.arg != "self"]
            given = [*zip(names, node.args, strict=False), *((one.arg, one.value) for one in node.keywords)]
            meant = {parameter for parameter, value in given if mentions(value, {name})}
            yield from (one for use, one in uses_of(function, partial(_is_among, meant)) if use is Use.ANNEALS)


def _is_among(names: Collection[str | None], node: ast.AST) -> bool:
    return ast.unparse(node) in names


def _if_movable(loops: list[Statement], name: str) -> RunCounter | None:
    loop, nodes = loops[0], list(loops[0].nodes(of_script=True))
    divisors = [one.right for one in nodes if isinstance(one, ast.BinOp) and isinstance(one.op, ast.Div)]
    if not name or _is_set_anew(name, loops[-1]) or any(mentions(one, {name}) for one in divisors):
        return None
    stepping = [one.test for one in nodes if isinstance(one, ast.If) and _calls(ast.walk(one), "zero_grad")]
    try:
        numbers = {one: loop.value(one) for one in _compared_with(name, nodes, set(ast.walk(loop.node)))}
    except ValueError:
        return None
    periods = {one: number for one, number in numbers.items() if type(number) is int and number > 1}
    kept = [n for one, n in periods.items() if any(mentions(use, {ast.unparse(one)}) for use in divisors + stepping)]
    return RunCounter(name, frozenset(periods.values()), math.lcm(*kept))


def _is_set_anew(name: str, loop: Statement) -> bool:
    """Returns whether the variable begins again in some epoch, and so does not count through all of them."""
    setters = [one for one in loop.nodes(of_script=True) if isinstance(one, ast.Assign)]
    return any(name in assigned(one) and not mentions(one.value, {name}) for one in setters)


def _calls(nodes: Iterable[ast.AST], function: str) -> bool:
    return any(called(node) == function for node in nodes)


def _compared_with(name: str, nodes: list[ast.AST], of_loop: set[ast.AST]) -> Iterator[ast.expr]:
    """Yields the right sides of `name % period` and `name == step`. A function may have another name for it."""
    for node in nodes:
        match node:
            case ast.BinOp(ast.Constant(), ast.Mod()):  # It formats a text.
                pass
            case ast.BinOp(left, ast.Mod(), right) if node not in of_loop or mentions(left, {name}):
                yield right
            case ast.Compare(left, [ast.Eq()], [right]) if mentions(left, {name}) and "%" not in ast.unparse(left):
                yield right
            case ast.Compare(left, [ast.In()]) if mentions(left, {name}):
                raise ValueError("the script acts at single steps")
