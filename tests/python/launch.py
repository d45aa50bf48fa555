"""The fork server of this test process, and programs that are run to their end."""

from __future__ import annotations

import functools
import subprocess
import sys
from typing import Any

from diloco.testing import ForkServer, Process


@functools.cache
def forks() -> ForkServer:
    """Made when the first test needs it, which must be in the main thread. It dies with this process."""
    return ForkServer(["tests.python.preloaded"], end_quickly=["diloco", "diloco.testing.tiny_learner"])


def run_program(
    *argv: object, cold: bool = False, timeout_s: float = 110.0, **options: Any
) -> subprocess.CompletedProcess[str]:
    """A Python program is a fork, unless `cold` asks for a new interpreter. `options` are those of a Process."""
    words = [str(word) for word in argv]
    server = forks() if words[0] == sys.executable and not cold else None
    with Process(words, name="program", forks=server, **options) as process:
        process.close_stdin()
        status = process.wait(timeout_s)
    stdout, stderr = ("".join(f"{line}\n" for line in lines) for lines in (process.stdout_lines, process.stderr_lines))
    return subprocess.CompletedProcess(words, status, stdout, stderr)


def run_python(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    return run_program(sys.executable, *words, **options)


def run_diloco(*words: object, **options: Any) -> subprocess.CompletedProcess[str]:
    return run_python("-m", "diloco", *words, **options)
