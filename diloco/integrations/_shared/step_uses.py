"""Reads from a script's source what it does with a count of its steps."""

from __future__ import annotations

import ast
import enum
import re
from collections.abc import Callable, Iterator

_LOGGING = re.compile(
    r"print|(^|_)(log|info|debug|warn|write|track|report|save|format|postfix|description)|^add_|^(str|dict|update)$"
)
_CONVERTING = ("int", "float", "min", "max")
_FEW_STEPS = 100  # A comparison with fewer only skips the start.


class Use(enum.Enum):
    ANNEALS = enum.auto()  # It derives a value from the count, or waits until that is large enough.
    PASSES = enum.auto()  # It gives the count itself to a function or an attribute.
    COUNTS = enum.auto()  # It acts at certain steps or takes a mean, so the count must not skip any.


def uses_of(code: ast.AST, is_count: Callable[[ast.AST], bool]) -> Iterator[tuple[Use, ast.AST]]:
    """Yields each use with its expression. It follows local variables, and leaves out what is only logged."""
    nodes = list(ast.walk(code))
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
    loads = [one for one in nodes if isinstance(one, ast.Name | ast.Attribute) and isinstance(one.ctx, ast.Load)]
    followed: set[str] = set()

    def uses(node: ast.AST, is_derived: bool) -> Iterator[tuple[Use, ast.AST]]:
        match parent := parents.get(node):
            case ast.BinOp(left, ast.Mod()) if left is not node:  # It formats a text.
                pass
            case ast.BinOp(op=ast.Mod()) if not isinstance(parents.get(parent), ast.BinOp | ast.Assign):
                yield Use.COUNTS, parent
            case ast.BinOp(left, ast.Div()) if left is not node and not isinstance(left, ast.Constant):
                yield Use.COUNTS, parent
            case ast.BinOp(op=operator):
                yield from uses(parent, is_derived or not isinstance(operator, ast.Add | ast.Sub))
            case ast.Compare(left, [sign, *_], others):
                numbers = [one.value for one in (left, *others) if isinstance(one, ast.Constant)]
                is_order = isinstance(sign, ast.Lt | ast.LtE | ast.Gt | ast.GtE)
                least = _FEW_STEPS if is_order else 2
                if (is_order and is_derived) or all(isinstance(one, int | float) and one >= least for one in numbers):
                    yield Use.ANNEALS if is_order else Use.COUNTS, parent
            case ast.Call(ast.Attribute(ast.Name("math" | "np" | "numpy" | "torch"), name)) if name != "save":
                yield from uses(parent, is_derived or name != "tensor")
            case ast.Call(function) if _LOGGING.search(ast.unparse(function).rpartition(".")[2]):
                pass
            case ast.Call(function) if is_derived or ast.unparse(function).rpartition(".")[2] in _CONVERTING:
                yield from uses(parent, is_derived)
            case ast.Subscript(ctx=ast.Load()):  # It looks a value up.
                yield from uses(parent, True)
            case ast.UnaryOp() | ast.IfExp() | ast.keyword() | ast.Attribute() | ast.Tuple() | ast.List():
                yield from uses(parent, is_derived)
            case ast.Assign([ast.Name(name)]) | ast.AugAssign(ast.Name(name)):
                if name not in followed:
                    followed.add(name)
                    for load in loads:
                        yield from uses(load, is_derived) if ast.unparse(load) == name else ()
            case ast.Assign([ast.Subscript(slice=ast.Constant(str(key)))]) if key != "lr":  # an entry of a log
                pass
            case ast.Call() | ast.Assign() | ast.AugAssign() | ast.Return() | ast.Expr():
                yield Use.ANNEALS if is_derived else Use.PASSES, parent

    for load in filter(is_count, loads):
        yield from uses(load, False)
