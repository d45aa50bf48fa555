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

from diloco._base.display.command import CommandError
from diloco._base.light import light


def check_writable(option: str, path: str) -> None:
    """Raises CommandError unless the file can be written. It leaves the disk as it was."""
    if path == "-":
        raise CommandError(f"{option} - cannot be written: standard output has the progress; choose a file")
    existed = Path(path).exists()
    try:
        open(path, "ab").close()
    except OSError as error:
        raise CommandError(f"{option} {path} cannot be written: {error.strerror}; choose another file") from None
    if not existed:
        Path(path).resolve().unlink()  # a link to it was there before


def check_outputs(json_file: str | None, picture: str | None = None, *, stdout: bool = True) -> None:
    """Refuses --json or --picture before the work, with a CommandError. `stdout`: whether --json may be "-"."""
    if json_file and not (stdout and json_file == "-"):
        check_writable("--json", json_file)
    if not picture:
        return
    try:
        from matplotlib.backend_bases import FigureCanvasBase
    except ImportError:
        raise CommandError("--picture needs matplotlib; install it or leave --picture out") from None
    kinds = sorted(FigureCanvasBase.get_supported_filetypes())
    ending = Path(picture).suffix.removeprefix(".").lower()
    if ending and ending not in kinds:
        raise CommandError(f"--picture {picture}: '.{ending}' is no kind of picture; use one of {', '.join(kinds)}")
    check_writable("--picture", picture)


def publish(text: str, values: dict[str, Any], json_file: str | None, schema: str, seed: int = 0) -> None:
    """Prints the text, on stderr if stdout has the JSON, and writes the report that --json asks for."""
    print(text, file=sys.stderr if json_file == "-" else sys.stdout)
    if json_file:
        write_json(common(schema, command_line(), seed) | values, json_file)


def save_picture(figure: Any, path: str) -> None:
    """Writes a matplotlib figure. The format follows the name's ending (png if it has none)."""
    figure.savefig(path, dpi=130, format=None if "." in path.rsplit("/", 1)[-1] else "png")


def write_json(report: dict[str, Any], file: str | None, indent: int = 2) -> None:
    """Writes the report. `file` is the value of --json: a path, "-" for standard output, or None for no report."""
    if file == "-":
        print(json.dumps(report, indent=indent))
    elif file:
        Path(file).write_text(json.dumps(report, indent=indent) + "\n")


def finite(value: Any) -> Any:
    """Replaces NaN and infinity, which JSON lacks, by None."""
    if isinstance(value, dict):
        return {key: finite(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [finite(inner) for inner in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def command_line() -> str:
    return " ".join(["diloco", *sys.argv[1:]])


def common(schema: str, command: str, seed: int) -> dict[str, Any]:
    """Returns the keys of every report: schema, command, commit, machine, seed, software."""
    return {
        "schema": schema,
        "command": command,
        "commit": commit(),
        "machine": machine(),
        "seed": seed,
        "software": software(),
    }


def commit() -> str:
    """Returns the commit of the checkout that the package runs from, or "" if it is installed from a wheel."""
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
    return light.usable_cores()


def total_memory() -> int:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def machine() -> dict[str, Any]:
    system = f"{platform.system()} {platform.release()}"
    return {"cpu": _cpu(), "cores": cores(), "memory_bytes": total_memory(), "os": system}


def _cpu() -> str:
    """Names the CPU with its family and its widest vectors, since a virtual machine often hides the model's name."""
    lines = (line.partition(":") for line in Path("/proc/cpuinfo").read_text().splitlines())
    facts = {key.strip(): value.strip() for key, _, value in lines}
    if "cpu family" not in facts:
        return platform.machine()
    flags = facts["flags"].split()
    vectors = "AVX-512" if "avx512f" in flags else "AVX2" if "avx2" in flags else "no AVX2"
    return f"{facts['model name']} (family {facts['cpu family']}, {vectors})"


def software() -> dict[str, str]:
    import torch

    import diloco

    return {"diloco": diloco.__version__, "python": platform.python_version(), "torch": torch.__version__}
