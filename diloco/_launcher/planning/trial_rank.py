"""A rank of a trial: python -m diloco._launcher.planning.trial_rank SCRATCH FOLDER [--trainer] [-m] SCRIPT ARGUMENT ...

It runs the script in FOLDER, times its first steps, and then waits to be killed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from diloco._base.around import around_all
from diloco._launcher.planning import scratch
from diloco._launcher.planning.stopwatch import Stopwatch
from diloco.integrations._unchanged import __main__ as unchanged
from diloco.integrations._unchanged.loop.file_calls import FileCalls
from diloco.integrations._unchanged.loop.files import Files


class _AllFiles(Files):
    """Puts all changes outside the writable places into one layer."""

    def __init__(self, folder: Path, places: list[Path]) -> None:
        super().__init__(folder / "overlay/learners/all", folder / "journal", "0", leads=False)
        self._places = places
        self.switch(None)

    def is_the_scripts(self, path: Path) -> bool:
        is_special = os.path.exists(path) and not (path.is_file() or path.is_dir())
        return not (is_special or any(map(path.is_relative_to, self._places)))


def _redirect_writes(folder: Path, places: list[Path]) -> None:
    calls = FileCalls(_AllFiles(folder, places))
    calls.replace_all()

    def save(native: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
        def moved(one: Any) -> Any:
            return calls.destination(one) if isinstance(one, str | os.PathLike) else one

        return native(*given[:1], *map(moved, given[1:]), **{key: moved(one) for key, one in named.items()})

    around_all(torch, "save", save)
    around_all(safetensors.torch, "save_file", save)


def main() -> None:
    folder, work, *program = sys.argv[1:]
    places = scratch.writable_places(Path(folder))
    os.chdir(work)
    _redirect_writes(Path(folder), places)
    stopwatch = Stopwatch(Path(folder))
    try:
        if program[0] == "--trainer":
            unchanged.main(program[1:], is_first=False)  # Only the run's first learner pushes to a hub.
        else:
            unchanged.run_program(program)
    except SystemExit as ending:
        if ending.code:
            raise
    stopwatch.end()


if __name__ == "__main__":
    main()
