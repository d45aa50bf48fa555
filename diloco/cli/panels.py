"""Lays out the help texts, in which commands and options are grouped by purpose."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from typer.core import TyperCommand

Panels = Mapping[str, Collection[str]]  # names under their headings


def arranged(entries: Mapping[str, Any], panels: Panels) -> list[str]:
    """Gives each command or option its heading, and returns their names in the order of the panels."""
    for heading, names in panels.items():
        for name in names:
            entries[name].rich_help_panel = heading
    return list(dict.fromkeys([*(name for names in panels.values() for name in names), *entries]))


def with_bare_flags(command: Any, ctx: Any) -> Any:
    """Keeps typer from showing the type `<bool>` beside a flag, as if the flag took a value."""
    for option in command.get_params(ctx):
        if getattr(option, "is_flag", False):
            option.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        with_bare_flags(subcommand, ctx)
    return command


def command_with(panels: Panels) -> type[TyperCommand]:
    """Returns a class of commands whose help has these panels."""

    class InPanels(TyperCommand):
        def get_params(self, ctx: Any) -> list[Any]:
            options = {option.name or "": option for option in super().get_params(ctx)}
            return [options[name] for name in arranged(options, {**panels, "Help": options.keys() & {"help"}})]

    return InPanels
