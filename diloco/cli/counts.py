"""Lets every option that takes a whole number take it as the settings do, for example as 1e6 or 1_000."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, get_type_hints

from typer.core import TyperGroup

from diloco._base.light import light


class CountsGroup(TyperGroup):
    """Lets the integer options of a group's commands take counts like 1e9."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and command.callback is not None:
            hints = get_type_hints(inspect.unwrap(command.callback))
            for option in command.params:
                if hints.get(option.name or "") in (int, int | None):
                    vars(option).setdefault("process_value", partial(_read_count, option.process_value))
        return name, command, rest


def _read_count(process_value: Callable[[Any, Any], Any], ctx: Any, value: Any) -> Any:
    count = light.parse_count(value) if isinstance(value, str) and value.isascii() else None
    return process_value(ctx, value if count is None else str(count))
