"""Reads from a loop's source which part each of its variables plays."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from functools import cache

from diloco.integrations._unchanged.loop.source import Statement


class Dataflow:
    """Sorts the names in a training loop.

    Attributes:
        names: All that the loop and the functions which it calls mention.
        rebound: Those that they assign to.
        asked: Those in the conditions under which it stops early.
        deciding: Those, and all from which it computes them.
        renewed: Those that it sets before it reads them, or ahead of an epoch's batches. They may be dotted.
        read_afterwards: Those whose values the script uses after the loop.
    """

    def __init__(self, loops: list[Statement], early_exits: list[ast.expr]) -> None:
        inner, outer = loops[0], loops[-1]
        self._text = ast.unparse(outer.node)
        uses = [one for one in (*ast.walk(inner.node), *outer.nodes()) if isinstance(one, ast.Name)]
        self.names, self.rebound = _names(uses), _names(one for one in uses if isinstance(one.ctx, ast.Store))
        self.asked = _names(early_exits)
        self.deciding = _with_sources(self.asked, outer.node)
        ahead = {name for name, line in assigned(outer.node).items() if line < outer.frame.f_lineno}
        if inner.frame is not outer.frame:
            ahead |= {one for one, line in assigned(inner.scope()).items() if "." in one and line < inner.node.lineno}
        self.renewed = {*_renewed(outer.node), *(ahead - self.deciding)}
        read = _first_lines(rest := outer.scope(after=outer.node.end_lineno or 0), ast.Load)
        self.read_afterwards = {name for name, line in read.items() if line <= assigned(rest).get(name, line)}

    def may_be_unset(self, name: str) -> bool:
        """Returns whether the script copes with None in any epoch. An object does not know which epoch it is."""
        return "." in name or bool(re.search(rf"\b{name} is (not )?None", self._text))


@cache
def assigned(node: ast.AST) -> dict[str, int]:
    """Returns what a piece of code assigns to, each with the first line that does."""
    return _first_lines(node, ast.Store)


def _first_lines(node: ast.AST, use: type[ast.expr_context]) -> dict[str, int]:
    uses = [one for one in ast.walk(node) if isinstance(one, ast.Name | ast.Attribute) and isinstance(one.ctx, use)]
    return {ast.unparse(one): one.lineno for one in sorted(uses, key=lambda one: -one.lineno)}


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    return {one.id for node in nodes for one in ast.walk(node) if isinstance(one, ast.Name)}


def _with_sources(names: set[str], loop: ast.AST) -> set[str]:
    setters = [one for one in ast.walk(loop) if isinstance(one, ast.If | ast.Assign) and assigned(one).keys() & names]
    more = names | _names(one.test if isinstance(one, ast.If) else one.value for one in setters)
    return names if more == names else _with_sources(more, loop)


def _renewed(loop: ast.For | ast.While) -> Iterator[str]:
    read = _first_lines(loop, ast.Load)
    unconditional: list[ast.stmt] = [loop]
    for node in unconditional:
        if isinstance(node, ast.For):
            yield from assigned(node.target)
        if isinstance(node, ast.For | ast.With):
            unconditional += node.body
        elif isinstance(node, ast.Assign):
            end = node.end_lineno or 0
            yield from (name for name in assigned(node) if read.get(name, end + 1) > end)
