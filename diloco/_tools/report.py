"""What every report of the package has in common, whether its files can be written, and the writing."""

from __future__ import annotations

import json
import math
import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any


def why_unwritable(path: str) -> str:
    """The reason, or "". Leaves no file behind and an existing one as it is."""
    if path == "-":
        return "standard output has the progress"
    existed = Path(path).exists()
    try:
        with open(path, "ab"):
            pass
    except OSError as error:
        return str(error.strerror)
    if not existed:
        Path(path).unlink()
    return ""


def why_no_file(option: str, path: str) -> str:
    """The sentence that refuses `option path`, or ""."""
    reason = why_unwritable(path)
    return f"{option} {path} cannot be written: {reason}; choose another file" if reason else ""


def why_no_report(json_file: str | None, picture: str | None = None, *, stdout: bool = True) -> str:
    """The sentence that refuses --json or --picture before the work, or "". `stdout`: whether --json may be "-"."""
    if json_file and not (stdout and json_file == "-") and (why := why_no_file("--json", json_file)):
        return why
    return _why_no_picture(picture) if picture else ""


def _why_no_picture(path: str) -> str:
    try:
        from matplotlib.backend_bases import FigureCanvasBase
    except ImportError:
        return "--picture needs matplotlib, which is not installed; install it or leave --picture out"
    kinds = FigureCanvasBase.get_supported_filetypes()
    ending = Path(path).suffix.removeprefix(".").lower()
    if ending and ending not in kinds:
        return f"--picture {path}: '.{ending}' is no kind of picture; use one of {', '.join(sorted(kinds))}"
    return why_no_file("--picture", path)


def write_json(report: dict[str, Any], file: str | None, indent: int = 2) -> None:
    """`file` is the value of --json: a path, "-" for standard output, or None for no report."""
    if file == "-":
        print(json.dumps(report, indent=indent))
    elif file:
        Path(file).write_text(json.dumps(report, indent=indent) + "\n")


def finite(value: Any) -> Any:
    """NaN and infinity are no JSON: null."""
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [finite(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def command_line() -> str:
    return " ".join(["diloco", *sys.argv[1:]])


def common(schema: str, command: str, seed: int) -> dict[str, Any]:
    """The keys of every report: schema, command, commit, machine, seed, software."""
    return {
        "schema": schema,
        "command": command,
        "commit": commit(),
        "machine": machine(),
        "seed": seed,
        "software": software(),
    }


def commit() -> str:
    """Of the checkout the package runs from; "" when it is installed from a wheel."""
    folder = Path(__file__).resolve().parents[2]
    if not (folder / ".git").exists():
        return ""
    try:
        run = subprocess.run(
            ["git", "-C", str(folder), "rev-parse", "HEAD"], capture_output=True, text=True, timeout=5, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return run.stdout.strip() if run.returncode == 0 else ""


def cores() -> int:
    return len(os.sched_getaffinity(0))


def machine() -> dict[str, Any]:
    cpu = platform.processor() or platform.machine()
    try:
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                cpu = line.split(":", 1)[1].strip()
                break
    except OSError:
        pass
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") if hasattr(os, "sysconf") else 0
    return {"cpu": cpu, "cores": cores(), "memory_bytes": memory, "os": f"{platform.system()} {platform.release()}"}


def software() -> dict[str, str]:
    import torch

    import diloco

    return {"diloco": diloco.__version__, "python": platform.python_version(), "torch": torch.__version__}
