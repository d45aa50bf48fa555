"""Groups the commands and the options of a help text by purpose."""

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


def command_with(panels: Panels) -> type[TyperCommand]:
    """Returns a class of commands whose help has these panels."""

    class InPanels(TyperCommand):
        def get_params(self, ctx: Any) -> list[Any]:
            options = {option.name or "": option for option in super().get_params(ctx)}
            return [options[name] for name in arranged(options, {**panels, "Help": options.keys() & {"help"}})]

    return InPanels
