"""The fork servers of this test process, and programs that are run to their end."""

from __future__ import annotations

import functools
import subprocess
import sys
from pathlib import Path
from typing import Any

from diloco._lab.testing import ForkServer, Process

SUPPORT = Path(__file__).parent  # It has the scripts that tests start, and the modules that those import.
FRAMEWORKS = "tests.python.support.preloaded_frameworks"


@functools.cache
def forks(*modules: str) -> ForkServer:
    """Made when the first test needs it, which must be in the main thread. It dies with this process. With `modules`
    it is a fork of the server that has all but the last of them."""
    return ForkServer(
        modules or ["tests.python.support.preloaded"],
        end_quickly=["diloco", "tests.python.support.tiny_learner", "mypy.stubtest"],
        parent=forks(*modules[:-1]) if modules else None,
    )


def run_program(
    *argv: object, cold: bool = False, stdin: str = "", timeout_s: float = 110.0, **options: Any
) -> subprocess.CompletedProcess[str]:
    """A Python program is a fork, unless `cold` asks for a new interpreter. `options` are those of a Process."""
    words = [str(word) for word in argv]
    server = forks() if words[0] == sys.executable and not cold else None
    with Process(words, name="program", forks=server, **options) as process:
        for line in stdin.splitlines():
            process.tell(line)
        process.close_stdin()
        status = process.wait(timeout_s)
    stdout, stderr = ("".join(f"{line}\n" for line in lines) for lines in (process.stdout_lines, process.stderr_lines))
    return subprocess.CompletedProcess(words, status, stdout, stderr)


def output_of(*argv: object, **options: Any) -> str:
    """Of a program that must succeed."""
    done = run_program(*argv, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_python(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    return run_program(sys.executable, *words, **options)


def run_diloco(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    return run_python("-m", "diloco", *words, **options)


def slow_disk(scratch: Path, folder: Path, bytes_per_s: float) -> dict[str, str]:
    """Returns the variables under which the tensor files below `folder` are that slow."""
    if not (library := scratch / "slow_disk.so").exists():
        built = run_program("cc", "-shared", "-fPIC", "-Wl,-z,now", "-o", library, SUPPORT / "slow_disk.c")
        assert built.returncode == 0, built.stderr
    return {"LD_PRELOAD": str(library), "SLOW_DISK": f"{folder}/", "SLOW_DISK_RATE": str(bytes_per_s)}
