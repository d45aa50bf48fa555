"""Finds a learning rate that a script sets by hand. It would follow one learner's steps, and not the run's."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from contextlib import suppress

_SETS_RATE = re.compile(r"(for (\w+) in .*param_groups:[\s\S]*\b\2|\S*param_groups\[\w+\])\['lr'\] \*?= ")


def sets_rate(node: ast.AST) -> bool:
    return isinstance(node, ast.For | ast.Assign) and bool(_SETS_RATE.match(ast.unparse(node)))


def methods_that_set_rate(kind: type, counter: str) -> Iterator[str]:
    """Yields the names of the methods that read this attribute and set a learning rate."""
    for name in dir(kind):
        with suppress(AttributeError, OSError, SyntaxError):  # It has no source.
            if not inspect.isfunction(method := inspect.getattr_static(kind, name)):
                continue
            if {counter, "param_groups"} <= set(inspect.unwrap(method).__code__.co_names):
                nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(method))))
                if any(map(sets_rate, nodes)):
                    yield f"{kind.__name__}.{name}()"
