"""Runs the demo: a launch of four learners, a kill and a return, the baselines, the checks.

Returns 0 if every check holds, 1 if one fails or a process broke, 2 for arguments that cannot work.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

from diloco._base.display.command import CommandError, exits, handling
from diloco._lab.demo import picture, report
from diloco._lab.demo.plan import LEAST_STEPS, DemoOptions
from diloco._lab.testing import ProcessError
from diloco._tools.report import check_outputs, write_json


def check_options(options: DemoOptions) -> None:
    """Raises CommandError for options that cannot work, before anything is started."""
    if (steps := options.step_count()) < LEAST_STEPS:
        raise CommandError(f"--steps {steps} is too short to lose a learner and see it back; at least {LEAST_STEPS}")
    if options.margin_seeds == 1 or options.margin_seeds < 0:
        raise CommandError(f"--margin-seeds {options.margin_seeds}: a spread needs at least 2 seeds")
    check_outputs(options.json, options.picture, stdout=False)


def stop(number: int, _: object) -> NoReturn:
    """Turns SIGTERM and SIGHUP into an exception like Ctrl-C's, so that every child is ended."""
    raise SystemExit(128 + number)


@contextmanager
def work_folder(options: DemoOptions) -> Iterator[Path]:
    if options.keep:
        folder = Path(options.keep)
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise CommandError(f"--keep {folder} cannot be made: {error.strerror}; name another one") from None
        yield folder
        return
    with tempfile.TemporaryDirectory(prefix="diloco-demo-", ignore_cleanup_errors=True) as temporary:
        yield Path(temporary)


@exits("demo", {ProcessError: 1})
def run_demo(options: DemoOptions) -> int:
    check_options(options)
    try:
        with handling(stop, signal.SIGTERM, signal.SIGHUP), work_folder(options) as folder:
            if options.margin_seeds:
                from diloco._lab.demo.margin import measure_margin

                return measure_margin(options, folder)
            return run_once(options, folder)
    except KeyboardInterrupt:
        print("\ninterrupted; no process is left behind", file=sys.stderr)
        return 130
    except SystemExit as stopped:
        print("\nstopped; no process is left behind", file=sys.stderr)
        return int(stopped.code or 0)


def run_once(options: DemoOptions, folder: Path) -> int:
    from diloco._lab.demo.checks import run_checks
    from diloco._lab.demo.experiment import run_experiment

    record = run_experiment(options, folder)
    checks = run_checks(record)
    values = report.build(record, checks, options.command())
    print(report.screen(values))
    if options.json:
        write_json(values, options.json, indent=1)
        print(f"report: {options.json}")
    if options.picture:
        picture.draw(record, options.picture)
        print(f"picture: {options.picture}")
    failed = [check for check in checks if not check.ok]
    if not failed:
        print("all checks hold; next: docs/guides/training.md makes your own script a learner")
    for check in failed:
        print(f"FAILED {check.name}: value {check.value}, limit {check.limit}", file=sys.stderr)
    return 1 if failed else 0
