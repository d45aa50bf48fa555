"""Finds the value of an expression in a script without calling the script's code.

A property or a function of the script is read instead, as far as it only computes a value from others. The code of
Python and of installed packages does run, and so does the `__len__()` of a dataset.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import math
import operator
import re
import sysconfig
from collections import ChainMap
from collections.abc import Callable, Mapping
from functools import cache, cached_property
from types import FunctionType, MethodType
from typing import Any

import numpy as np

_MISSING = object()
_PURE = (abs, bool, float, int, max, min, range, round, math.ceil, math.floor, np.ceil)
_OPERATORS: dict[type, Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Pow: operator.pow,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.USub: operator.neg,
    ast.Not: operator.not_,
    ast.In: lambda one, many: one in many,
    ast.NotIn: lambda one, many: one not in many,
}
_HARMLESS_METHODS = {"__init__", "__post_init__", "__getattr__", "__setattr__", "__delattr__", "__repr__", "__str__"}
_HARMLESS_METHODS |= {"__getitem__", "__setitem__", "__len__"}


def is_installed(file: str) -> bool:
    """Returns whether a source file belongs to Python or to an installed package."""
    return file.startswith(("<", sysconfig.get_path("stdlib"))) or bool(re.search("/(site|dist)-packages/", file))


@cache
def parsed(source: str) -> ast.Module:
    return ast.parse(source)


def value_of(node: ast.expr, scope: Mapping[str, Any]) -> Any:
    """Returns the value. Raises ValueError if only the script's code can tell it, or what the expression raises."""

    def of(part: ast.expr) -> Any:
        return value_of(part, scope)

    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return scope[name]
        case ast.Tuple(parts) | ast.List(parts):
            return tuple(map(of, parts))
        case ast.Attribute(owner, name):
            return _attribute(of(owner), name)
        case ast.Subscript(owner, key):
            return _result(_method(table := of(owner), "__getitem__"), table, of(key))
        case ast.Call(function, arguments, []):
            return _call(of(function), *map(of, arguments))
        case ast.Compare(left, [ast.Is() | ast.IsNot() as sign], [right]):
            return (of(left) is of(right)) == isinstance(sign, ast.Is)
        case ast.Compare(left, signs, rights):
            values = [_operand(of(one)) for one in (left, *rights)]
            return all(_OPERATORS[type(sign)](*values[at : at + 2]) for at, sign in enumerate(signs))
        case ast.BinOp(left, sign, right):
            return _OPERATORS[type(sign)](_operand(of(left)), _operand(of(right)))
        case ast.UnaryOp(sign, operand):
            return _OPERATORS[type(sign)](_operand(of(operand)))
        case ast.IfExp(test, body, otherwise):
            return of(body if _operand(of(test)) else otherwise)
        case ast.BoolOp(sign, [*firsts, last]):
            decisive = (one for one in map(of, firsts) if bool(_operand(one)) == isinstance(sign, ast.Or))
            return of(last) if (found := next(decisive, _MISSING)) is _MISSING else found
    raise ValueError(f"`{ast.unparse(node)}` has an unknown form")


def is_of_script(function: Any) -> bool:
    function = function.__func__ if type(function) is MethodType else function
    return type(function) is FunctionType and not is_installed(function.__code__.co_filename)


def _method(owner: Any, name: str) -> Any:
    return inspect.getattr_static(type(owner), name, None)


def _operand(value: Any) -> Any:
    """Returns a value, unless an operator could come to a method of the script."""
    for kind in type(value).__mro__:
        for name, method in vars(kind).items():
            if name.startswith("__") and name not in _HARMLESS_METHODS and is_of_script(method):
                raise ValueError(f"a {kind.__name__} has its own {name}")
    return value


def _attribute(owner: Any, name: str, default: Any = _MISSING) -> Any:
    found = inspect.getattr_static(owner, name, _MISSING)
    if is_of_script(_method(owner, "__getattribute__")) or is_of_script(_method(found, "__get__")):
        raise ValueError(f"the script computes {name}")
    if issubclass(type(found), property):
        return _result(found.fget, owner)
    if type(found) is cached_property:
        return _result(found.func, owner)
    if found is _MISSING and is_of_script(fallback := _method(owner, "__getattr__")):
        return _result(fallback, owner, name)
    return getattr(owner, name) if default is _MISSING else getattr(owner, name, default)


def _call(function: Any, *arguments: Any) -> Any:
    if function is getattr:
        return _attribute(*arguments)
    if function is len or function is isinstance or is_of_script(function):
        return _result(function, *arguments)
    if any(function is one for one in _PURE) or _reads_mapping(function) or _makes_dictionary(function):
        return function(*map(_operand, arguments))
    raise ValueError("a call may have an effect")


def _reads_mapping(function: Any) -> bool:
    """Returns whether this is the get() of a configuration, and not that of a queue."""
    if not (inspect.isroutine(function) and function.__name__ == "get"):
        return False
    owner = getattr(function, "__self__", None)
    return bool(_method(owner, "keys")) and not is_of_script(_method(owner, "__getitem__"))


def _makes_dictionary(function: Any) -> bool:
    """Returns whether this is a class of dictionaries, as which a configuration returns its sections."""
    return type(function) is type and inspect.getattr_static(function, "__init__") is dict.__init__


def _result(function: Any, *arguments: Any) -> Any:
    """Returns what a function would. One of the script is read, and any other is called."""
    if not is_of_script(function):
        return function(*arguments)
    if type(function) is MethodType:
        function, arguments = function.__func__, (function.__self__, *arguments)
    given = inspect.signature(function, follow_wrapped=False).bind(*arguments)
    given.apply_defaults()
    outer = inspect.getclosurevars(function).nonlocals
    scope = ChainMap(dict(given.arguments), dict(outer), function.__globals__, function.__builtins__)
    statements = _body_of(function)
    while statements:
        match statements.pop(0):
            case ast.Return(value):
                return value and value_of(value, scope)
            case ast.Assign([ast.Name(name)], value):
                scope[name] = value_of(value, scope)
            case ast.If(test, body, otherwise):
                statements[:0] = body if _operand(value_of(test, scope)) else otherwise
            case ast.Try(body, _, otherwise, []):
                statements[:0] = body + otherwise
            case ast.Expr(ast.Constant()):
                pass
            case other:
                raise ValueError(f"`{ast.unparse(other)}` may have an effect")
    return None


def _body_of(function: FunctionType) -> list[ast.stmt]:
    code = function.__code__
    (definition,) = (
        node
        for node in ast.walk(parsed("".join(linecache.getlines(code.co_filename))))
        if isinstance(node, ast.FunctionDef | ast.Lambda)
        and min(one.lineno for one in (node, *getattr(node, "decorator_list", ()))) == code.co_firstlineno
    )
    return [ast.Return(definition.body)] if isinstance(definition, ast.Lambda) else definition.body[:]
