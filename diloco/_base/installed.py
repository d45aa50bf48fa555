"""What is installed, found without importing torch."""

from __future__ import annotations

import importlib.util
import runpy
from pathlib import Path
from typing import Any


def torch_versions() -> dict[str, Any]:
    """Returns the names of `torch.version`, or none without torch. The package's metadata lacks the kind of build."""
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return {}
    return runpy.run_path(str(Path(torch.origin).with_name("version.py")))
