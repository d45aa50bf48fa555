"""Gives the check of a script the source of its loop, and of the script's own functions that this calls."""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from types import FrameType, FunctionType
from typing import Any, NamedTuple, TypeAlias

Node: TypeAlias = Any  # of the syntax tree
_SCOPES = (ast.Module, ast.FunctionDef, ast.Lambda)


class Code(NamedTuple):
    """A function or a module, with the values that its names are known to have."""

    file: str
    scope: Node
    values: Mapping[str, Any]

    def value_of(self, node: Node) -> Any:
        """Looks a name or an attribute up without running any of the script's code. Returns None for all else."""
        if isinstance(node, ast.Attribute):
            return inspect.getattr_static(self.value_of(node.value), node.attr, None)
        return self.values.get(node.id) if isinstance(node, ast.Name) else getattr(node, "value", None)

    def called(self, call: Node) -> Code | None:
        """Returns the function that a node calls, if that is one of the script's."""
        function = inspect.unwrap(self.value_of(call.func)) if isinstance(call, ast.Call) else None
        if type(function) is not FunctionType or is_installed(file := function.__code__.co_filename):
            return None
        ours = (one for one in below(_parsed(file)) if getattr(one, "name", "") == function.__name__)
        scope = next((one for one in ours if one.end_lineno >= function.__code__.co_firstlineno), None)
        return scope and Code(
            file, scope, {**function.__globals__, "self": self.value_of(getattr(call.func, "value", call))}
        )

    def reached(self, node: Node, depth: int = 3) -> Iterator[tuple[Code, Node]]:
        """Yields the nodes below one, and those of the functions that they call."""
        for one in below(node):
            yield self, one
            if depth and (function := self.called(one)):
                yield from function.reached(function.scope, depth - 1)

    def around(self, node: Node) -> Iterator[Any]:
        """Yields the nodes that contain one, from the inside up to the function."""
        while (node := _parents(self.file).get(node, self.scope)) is not self.scope:
            yield node


def loop_at(frame: FrameType) -> tuple[Code, ast.For] | None:
    """Returns the `for` statement over what the frame is calling, also if it first stores that in a variable."""
    file, line = frame.f_code.co_filename, frame.f_lineno
    here = [
        one for one in below(_parsed(file)) if getattr(one, "lineno", 1) <= line <= getattr(one, "end_lineno", line)
    ]
    scope = [one for one in here if isinstance(one, _SCOPES)][-1]
    names = {
        name for one in here if isinstance(one, ast.Assign | ast.With) for name in stored(getattr(one, "items", [one]))
    }
    for one in sorted((one for one in below(scope) if isinstance(one, ast.For)), key=lambda one: one.lineno):
        if (one.iter in here) or (one.lineno >= line and read(one.iter) & names):
            return Code(file, scope, {**frame.f_globals, **frame.f_locals}), one
    return None


def below(node: Node) -> Iterator[Node]:
    return ast.walk(node)


def read(node: Node) -> set[str]:
    """Returns the names, attributes and entries that occur below a node."""
    return {ast.unparse(one) for one in below(node) if isinstance(one, ast.Name | ast.Attribute | ast.Subscript)}


def stored(nodes: Iterable[Node]) -> set[str]:
    return {ast.unparse(one) for node in nodes for one in below(node) if isinstance(getattr(one, "ctx", 0), ast.Store)}


def calls(node: Node, *names: str) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in names


def is_installed(file: str) -> bool:
    """Returns whether a source file belongs to Python or to an installed package."""
    return file.startswith(("<", sysconfig.get_path("stdlib"))) or bool(re.search("/(site|dist)-packages/", file))


@cache
def _parsed(file: str) -> Node:
    with suppress(SyntaxError):
        return ast.parse("".join(linecache.getlines(file)))
    return ast.parse("")


@cache
def _parents(file: str) -> dict[Node, Node]:
    return {child: node for node in below(_parsed(file)) for child in ast.iter_child_nodes(node)}
