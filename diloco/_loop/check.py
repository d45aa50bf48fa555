"""Refuses a loop whose source shows that it would compute something else in a run than alone.

This is the only place where the source of such a script is read, and it has no other effect than that refusal.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from itertools import filterfalse
from types import FrameType
from typing import Any, TypeAlias

from diloco._base.errors import refused
from diloco._loop.source import Code, Node, below, calls, loop_at, read, stored
from diloco._model.state.schedules import SCHEDULED

_Finding: TypeAlias = tuple[Code, Any, str, str]  # where it is, what goes wrong, and what to write
_ONE_LEARNER = "counts only one learner's iterations"
_DURATION = re.compile(r"(?<![a-z])(time|elapsed|seconds)(?![a-z])")  # One learner's is also that of the run.


def check_script(frame: FrameType, kept: list[Any], *, has_epochs: bool) -> None:
    """Raises ValueError with all the lines to change in the loop that the frame is beginning."""
    if found := loop_at(frame):
        texts = dict.fromkeys(
            f"\n{code.file}, line {node.lineno}: `{ast.unparse(node).splitlines()[0]}` {why}. Write {instead}."
            for code, node, why, instead in _Check(*found, kept, has_epochs).findings()
        )
        if texts:
            raise refused("refused-loop", f"this loop would not mean the same in a run as alone:{''.join(texts)}")


class _Check:
    def __init__(self, code: Code, loop: Node, kept: list[Any], has_epochs: bool) -> None:
        self._code, self._loop, self._kept, self._has_epochs = code, loop, kept, has_epochs
        self._nodes = list(code.reached(loop))
        inner = [(at, one) for at, one in self._nodes if isinstance(one, ast.For) and not _is_pause(one)]
        trains = [(at, one) for at, one in inner if any(calls(part, "backward") for _, part in at.reached(one))]
        self._innermost = [(at, one) for at, one in trains if "range" not in read(one.iter)] if has_epochs else []
        self._innermost = self._innermost if has_epochs else [(code, loop)]

    def findings(self) -> Iterator[_Finding]:
        yield from self._of_leaving()
        for code, loop in self._innermost:
            yield from self._of_own_counts(code, loop)
            yield from self._of_sums(code, loop)
            yield from self._of_single_steps(code, loop)
        for code, node in self._nodes:
            yield from self._of_state(code, node)

    def _numbers(self, code: Code, loop: Node) -> set[str]:
        """Returns the variables of an innermost loop that follow the run's position."""
        first: Any = loop.target
        for _ in _own_enumerates(loop) if isinstance(first, ast.Tuple) else ():
            first = first.elts[-1]
        is_number = not self._has_epochs or ".enumerate(" in ast.unparse(loop.iter)
        named = stored([getattr(first, "elts", [first])[0]]) if is_number else set()
        return _derived(code, named | {name for name in read(loop) if name.endswith(".position")})

    def _of_leaving(self) -> Iterator[_Finding]:
        code, loop = self._code, self._loop
        breaks = (one for one in below(loop) if isinstance(one, ast.Break))
        has_break = any(
            next(it for it in code.around(one) if isinstance(it, ast.For | ast.While)) is loop for one in breaks
        )
        for one in below(code.scope) if has_break else ():
            is_stored = isinstance(one, ast.Assign) and stored([one]) & read(loop.iter)
            if is_stored and any(calls(part, "enumerate", "zip", "iter") for part in below(one)):
                yield code, one, "hides a `break` from the run", "that iterator into the `for` statement itself"

    def _of_own_counts(self, code: Code, loop: Node) -> Iterator[_Finding]:
        """Finds an index or a counter of the script's own that decides the learning rate, a step or the end."""
        for call in _own_enumerates(loop) if isinstance(loop.target, ast.Tuple) else ():
            index = _derived(code, stored(loop.target.elts[:1]))
            ends = (one for one in _tests(loop, index) if "%" in ast.unparse(one.test) and _steps(one))
            is_last = any(" or " in ast.unparse(one.test) for one in ends)
            if is_last or any(_schedules(code, code.scope, index)):
                instead = f"`optimizer.{ast.unparse(call)}`" if self._has_epochs else "the loop's own number instead"
                yield code, call, _ONE_LEARNER + ", and the learning rate or the last step depends on it", instead
        for one in below(loop):
            block = next(code.around(one), loop)
            is_own = _is_count(one) and ast.unparse(one.target) not in stored([loop.target])
            if is_own and (block is loop or (isinstance(block, ast.If) and _steps(block))):
                counts = _derived(code, {name := ast.unparse(one.target)})
                ends = (test for test in _tests(code.scope, counts) if isinstance(test.body[-1], ast.Break))
                if any(ends) or any(_schedules(code, code.scope, counts)):
                    each = "" if block is loop else ", divided by the iterations of a step"
                    why = _ONE_LEARNER + ", and the learning rate or the end depends on it"
                    yield code, one, why, f"`{name} = optimizer.position + 1`{each}"

    def _of_sums(self, code: Code, loop: Node) -> Iterator[_Finding]:
        """Finds a sum over this learner's batches that is divided by the number of all learners' batches."""
        numbers, end = self._numbers(code, loop), loop.end_lineno or 0
        later = [one for one in below(code.scope) if getattr(one, "lineno", 0) >= loop.lineno]
        changing = stored(one for one in later if isinstance(one, ast.stmt)) - numbers
        for total in filterfalse(_DURATION.search, _sums(loop) - numbers):
            resets = [one.lineno for one in later if isinstance(one, ast.Assign) and total in stored([one])]
            until = min((line for line in resets if line > end), default=10**9)
            for one in later:
                left, right = _division(one)
                if not right or total not in read(left) or one.lineno > until or read(right) & changing:
                    continue
                if one.lineno <= end:
                    periods = [
                        it.iter if _is_pause(it) else getattr(it, "test", loop.target) for it in code.around(one)
                    ]
                    periods = [it for it in periods if calls(it, "pause", "every") or read(it) & numbers]
                    is_wrong = read(right) & numbers or any(_is_period(right, it) for it in periods)
                else:
                    is_wrong = self._is_of_all(code, right, loop)
                if is_wrong:
                    of_samples = self._has_epochs and one.lineno > end
                    instead = "`optimizer.epoch_samples`, or for batches `len(loader)`," * of_samples
                    instead = instead or "a count that you raise and reset together with the sum"
                    why = "divides one learner's sum by the work of all"
                    yield code, one, why, f"{instead} in place of `{ast.unparse(right)}`"

    def _is_of_all(self, code: Code, divisor: Node, loop: Node) -> bool:
        lengths = {ast.unparse(one.args[0]) for one in below(divisor) if calls(one, "len")}
        if lengths:
            return not (self._has_epochs and lengths <= read(loop.iter))
        is_plain = not any(isinstance(one, ast.Call) for one in below(divisor))
        is_unit = isinstance(divisor, ast.Constant) and isinstance(divisor.value, float)
        return is_plain and not is_unit and "epoch_samples" not in ast.unparse(divisor)

    def _of_single_steps(self, code: Code, loop: Node) -> Iterator[_Finding]:
        """Finds a lasting change that only the learner with a certain number would make."""
        for one in _tests(loop, self._numbers(code, loop) | {name for name in read(loop) if name.endswith(".every")}):
            signs = {type(part) for part in below(one.test)}
            is_single = signs & {ast.Eq, ast.In, ast.Mod} or ".every(" in ast.unparse(one.test)
            if not is_single or _steps(one) or any(map(_is_pause, code.around(one))):
                continue
            for at, part in (found for statement in one.body for found in code.reached(statement)):
                is_scheduler = calls(part, "step") and not part.args and "sched" in ast.unparse(part)
                if is_scheduler or _sets_option(part):
                    yield at, part, "runs in only one learner", "a condition with `>=`, or this block into a `pause()`"
                elif calls(part, "requires_grad_") or any(name.endswith(".requires_grad") for name in stored([part])):
                    yield code, one, "holds in only one learner", "a condition with `>=`"

    def _of_state(self, code: Code, node: Any) -> Iterator[_Finding]:
        """Finds what belongs to the site's owner, and is neither in a pause nor kept."""
        average = code.value_of(node.func.value) if calls(node, "update_parameters") else None
        if average is not None and not any(average is one for one in self._kept):
            yield code, node, _ONE_LEARNER, f"`keep={ast.unparse(node.func.value)}` into the loop's call"
        if not _is_pause(node):
            return
        saves = (one for one in below(node) if isinstance(one, ast.If) and _saves(code, one))
        compared = {name for one in saves for name in _sources(node, read(one.test))} - _fresh(node)
        for name in sorted(compared & {name for name in stored(node.body) if name.isidentifier()}):
            setter = next(one for one in below(node) if isinstance(one, ast.Assign) and name in stored([one]))
            why = f"is lost at a restart, and a worse model then replaces the best. Put `{name}` into a dictionary"
            yield code, setter, why, f'`best["{name}"]` for it, and `keep=best` into the loop\'s call'
        decided = {name for name in stored(node.body) if not name.endswith(tuple(f"['{key}']" for key in SCHEDULED))}
        for at, one in _schedules(code, self._loop, decided - _fresh(node), outside=node):
            yield at, one, "depends on a variable that only one learner's pause() sets", "this line into that pause()"


def _is_pause(node: Node) -> bool:
    return isinstance(node, ast.For) and calls(node.iter, "pause")


def _own_enumerates(loop: Node) -> list[ast.Call]:
    found = (one for one in below(loop.iter) if isinstance(one, ast.Call))
    return [one for one in found if ast.unparse(one.func) == "enumerate"][:1]


def _is_count(node: Node) -> bool:
    return isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Add) and ast.unparse(node.value) == "1"


def _sums(loop: Node) -> set[str]:
    adds = [one for one in below(loop) if isinstance(one, ast.AugAssign) and isinstance(one.op, ast.Add)]
    sums = {ast.unparse(one.target) for one in adds if not _is_count(one)}
    for one in (one for one in below(loop) if isinstance(one, ast.Assign)):
        for value in (it for it in getattr(one.value, "elts", [one.value]) if isinstance(it, ast.BinOp)):
            sums |= {name for name in stored(one.targets) if ast.unparse(value).startswith(f"{name} + ")}
    return sums


def _division(node: Any) -> tuple[Any, Any]:
    if not isinstance(getattr(node, "op", None), ast.Div):
        return None, None
    return (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)


def _is_period(divisor: Node, condition: Node) -> bool:
    return any(ast.unparse(one) == ast.unparse(divisor) for one in below(condition) if isinstance(one, ast.expr))


def _tests(node: Node, names: set[str]) -> Iterator[ast.If]:
    return (one for one in below(node) if isinstance(one, ast.If) and read(one.test) & names)


def _steps(node: ast.If) -> bool:
    return any(
        calls(one, "zero_grad") or (calls(one, "step") and "sched" not in ast.unparse(one)) for one in below(node)
    )


def _saves(code: Code, node: Node) -> bool:
    return any(calls(one, "save", "save_file", "save_pretrained", "deepcopy") for _, one in code.reached(node))


def _sets_option(node: Node) -> bool:
    targets = [*getattr(node, "targets", ()), *([node.target] if isinstance(node, ast.AugAssign) else ())]
    is_option = (getattr(getattr(one, "slice", None), "value", None) in SCHEDULED for one in targets)
    return any(is_option) and any(word in ast.unparse(targets[0]) for word in ("group", "pg[", "g["))


def _fresh(block: Node) -> set[str]:
    """Returns the variables that a block sets before it reads them."""
    uses = sorted(
        (one for one in below(block) if isinstance(one, ast.Name)),
        key=lambda one: (one.lineno, isinstance(one.ctx, ast.Store)),
    )
    changed = {ast.unparse(one.target) for one in below(block) if isinstance(one, ast.AugAssign)}
    first = {one.id: isinstance(one.ctx, ast.Store) for one in reversed(uses)}
    return {name for name, is_set in first.items() if is_set} - changed


def _sources(block: Node, names: set[str]) -> set[str]:
    setters = (one for one in below(block) if isinstance(one, ast.Assign) and stored([one]) & names)
    return names | {name for one in setters for name in read(one.value)}


def _derived(code: Code, names: set[str]) -> set[str]:
    """Adds the variables that are computed from these. A mean that is divided by one of them does not count."""
    sums = _sums(code.scope)
    for one in [one for one in below(code.scope) if isinstance(one, ast.Assign)] * 3:
        is_number = isinstance(one.value, ast.BinOp | ast.IfExp | ast.Name | ast.Attribute) or code.called(one.value)
        if (is_number or calls(one.value, "min", "max", "int", "cos")) and read(one.value) & names - sums:
            names = names if read(one.value) & sums or "loss" in ast.unparse(one) else names | stored(one.targets)
    return names


def _schedules(
    code: Code, node: Node, names: set[str], outside: Node | None = None, depth: int = 3
) -> Iterator[tuple[Code, Node]]:
    """Yields the statements that set an option of the optimizer by these variables."""
    for one in (one for one in below(node) if outside not in code.around(one)):
        if _sets_option(one) and read(one.value) & names:
            yield code, one
        elif isinstance(one, ast.Call) and read(one) & names:
            if calls(one, "step", "step_update") and "sched" in ast.unparse(one.func):
                yield code, one
            elif depth and (function := code.called(one)):
                parameters = [arg.arg for arg in function.scope.args.args if arg.arg != "self"]
                given = [*zip(parameters, one.args, strict=False), *((it.arg, it.value) for it in one.keywords)]
                meant = {str(name) for name, value in given if read(value) & names}
                yield from _schedules(function, function.scope, _derived(function, meant), depth=depth - 1)
