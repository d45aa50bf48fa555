"""Runs the script: python -P -m diloco.integrations._unchanged first|other [-m] SCRIPT ARGUMENT ...

One learner of the run is the first. It finishes last, and only it pushes to a hub.
"""

from __future__ import annotations

import os
import runpy
import sys

from diloco.integrations._unchanged.hooks import Hooks


def _run(program: list[str]) -> None:
    """Runs a script or a module as Python itself would."""
    if program[0] == "-m":
        sys.argv = program[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(program[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = program[:]
        sys.path.insert(0, os.path.dirname(os.path.realpath(program[0])))
        runpy.run_path(os.path.abspath(program[0]), run_name="__main__")


def main() -> None:
    role, *program = sys.argv[1:]
    hooks = Hooks(is_first=role == "first")
    try:
        _run(program)
    except SystemExit as ending:
        if ending.code:
            raise
    if not hooks.has_trained:
        sys.exit(
            "--trainer expected the script to call train() of a Hugging Face Trainer, and it has ended without that. "
            "If it starts another program that trains, launch that one. For any other loop, leave out --trainer and "
            "wrap the optimizer in diloco.DiLoCoOptimizer"
        )


if __name__ == "__main__":
    main()
