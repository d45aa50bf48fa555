"""Writes the picture of a report."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def save(figure: Figure, path: str) -> None:
    """The format follows the name's ending (png if it has none)."""
    figure.savefig(path, dpi=130, format=None if "." in path.rsplit("/", 1)[-1] else "png")
