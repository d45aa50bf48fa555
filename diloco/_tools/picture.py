"""Whether a picture can be written, before the work that it is to show, and the writing."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from diloco._tools.report import why_unwritable

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def why_not(path: str) -> str:
    """Why `--picture path` cannot be written, or ""."""
    try:
        from matplotlib.backend_bases import FigureCanvasBase
    except ImportError:
        return "--picture needs matplotlib, which is not installed; install it or leave --picture out"
    kinds = FigureCanvasBase.get_supported_filetypes()
    ending = Path(path).suffix.removeprefix(".").lower()
    if ending and ending not in kinds:
        return f"--picture {path}: '.{ending}' is no kind of picture; use one of {', '.join(sorted(kinds))}"
    if reason := why_unwritable(path):
        return f"--picture {path} cannot be written: {reason}; choose another file"
    return ""


def save(figure: Figure, path: str) -> None:
    """The format follows the name's ending (png if it has none)."""
    figure.savefig(path, dpi=130, format=None if "." in path.rsplit("/", 1)[-1] else "png")
