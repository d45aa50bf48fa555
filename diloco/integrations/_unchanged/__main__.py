"""Runs the script: python -P -m diloco.integrations._unchanged [-m] SCRIPT ARGUMENT ..."""

from __future__ import annotations

import logging
import os
import runpy
import sys

from diloco._base.errors import THREE_LINES, logger, without_api_advice
from diloco._loop.peers import leads_run
from diloco.integrations._unchanged.devices import explain_wrapper, fit_devices
from diloco.integrations._unchanged.hugging_face_hooks import HuggingFaceHooks
from diloco.integrations._unchanged.lightning_hooks import LightningHooks
from diloco.integrations._unchanged.loop.hooks import LoopHooks
from diloco.integrations._unchanged.script import UnchangedScript


def run_program(program: list[str]) -> None:
    """Runs a script or a module as Python itself would."""
    if program[0] == "-m":
        sys.argv = program[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(program[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = program[:]
        sys.path.insert(0, os.path.dirname(os.path.realpath(program[0])))
        runpy.run_path(os.path.abspath(program[0]), run_name="__main__")


def _drop_api_advice(record: logging.LogRecord) -> bool:
    record.msg = without_api_advice(record.msg)
    if isinstance(record.args, tuple):
        record.args = tuple(map(without_api_advice, record.args))
    return True


def main(program: list[str], *, is_first: bool) -> None:
    logger.addFilter(_drop_api_advice)
    script = UnchangedScript(is_first=is_first)
    fit_devices()
    HuggingFaceHooks(script)
    LightningHooks(script)
    loops = LoopHooks(script, os.path.basename(program[program[0] == "-m"]))
    try:
        run_program(program)
    except SystemExit as ending:
        if type(ending) is not SystemExit:  # A learner that is stopped raises a subclass.
            raise
        if ending.code:
            loops.close(ending)
            raise
    except Exception as error:
        error.args = tuple(map(without_api_advice, error.args))
        explain_wrapper(error)
        loops.close(error)
        raise
    if not script.has_trained:
        sys.exit(
            "--trainer expected the script to call train() of a Hugging Face Trainer or fit() of Lightning's, or to "
            "train on what accelerate has prepared, and it has ended without that. If it starts another program that "
            f"trains, launch that one. For any other loop, leave out --trainer, and write these lines:\n{THREE_LINES}"
        )
    loops.close()
    script.close()


if __name__ == "__main__":
    main(sys.argv[1:], is_first=leads_run())
