"""The command behind `diloco chaos`."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch

from diloco._base.display.command import CommandError, say
from diloco._lab.chaos import job, report
from diloco._lab.chaos.experiment import run_both
from diloco._lab.chaos.outcome import read_back
from diloco._lab.chaos.script import FailureModel, draw
from diloco._lab.testing import HostError, ProcessError, missing
from diloco._tools.report import check_outputs, common, finite, write_json
from diloco.audit import AuditError


@dataclass(frozen=True)
class ChaosOptions:
    kills: int
    seed: int
    model: FailureModel
    in_process: bool = False  # the network, even as root
    json: str | None = None
    picture: str | None = None
    keep: Path | None = None
    shards: int = 1
    preset: str | None = None

    def command(self) -> str:
        """Returns the command line that draws the same script."""
        usual = asdict(FailureModel())
        words = [f"--{name.replace('_', '-')} {v}" for name, v in asdict(self.model).items() if v != usual[name]]
        words += ["--in-process"] if self.in_process else []
        words += [f"--shards {self.shards}"] if self.shards > 1 else []
        words += [f"--preset {self.preset}"] if self.preset else []
        return " ".join([f"diloco chaos --kills {self.kills} --seed {self.seed}", *words])


def check_options(options: ChaosOptions) -> None:
    """Raises CommandError for options that cannot work, and makes the directory of --keep."""
    if not 1 <= options.shards <= job.FRAGMENTS:
        raise CommandError(
            f"--shards must be from 1 to {job.FRAGMENTS}, the number of the job's fragments, got {options.shards}"
        )
    if options.preset not in (None, *job.PRESETS):
        raise CommandError(f"--preset must be {' or '.join(job.PRESETS)}, got {options.preset!r}")
    check_outputs(options.json, options.picture, stdout=False)
    if options.keep:
        try:
            options.keep.mkdir(parents=True, exist_ok=True)
            if any(options.keep.iterdir()):
                raise CommandError(f"--keep {options.keep} is not empty; name a new directory")
        except OSError as error:
            raise CommandError(f"--keep {options.keep} cannot be made: {error.strerror}; name another one") from None


def run_chaos(options: ChaosOptions) -> int:
    """Runs `diloco chaos`, and returns its exit status.

    That is 0 without a violation, 1 after one, whose files are kept, 2 for bad arguments and 130 after an interrupt.
    """
    check_options(options)
    folder = options.keep or Path(tempfile.mkdtemp(prefix="diloco-chaos-"))
    try:
        values = measure(options, folder)
        write(values, options)
        status = 1 if values["violations"] else 0
    except KeyboardInterrupt:
        say("chaos", "interrupted; no process is left behind")
        status = 130
    except (AuditError, HostError, ProcessError) as error:
        say("chaos", str(error))
        status = 1
    if status == 1 or options.keep:
        say("chaos", f"logs, ledgers, state and capture are in {folder}")
    else:
        shutil.rmtree(folder, ignore_errors=True)
    return status


def measure(options: ChaosOptions, folder: Path) -> dict[str, Any]:
    began = time.monotonic()
    torch.set_num_threads(1)
    model, seed = options.model, options.seed
    script = draw(options.kills, seed, model, job.LEARNERS, options.shards)
    no_namespaces = "as asked" if options.in_process else missing()
    print(
        f"{options.kills} kills in about {options.kills * model.gap_s:.0f} s: {model.chips:,} chips as "
        f"{len(job.LEARNERS)} learners, {model.speedup:g} times as fast; network "
        + (f"in this process ({no_namespaces})" if no_namespaces else "of namespaces"),
        flush=True,
    )
    first, second = asyncio.run(
        run_both(script, seed, model.speed_variance, not no_namespaces, folder, options.shards, options.preset)
    )
    print("auditing and replaying\n", flush=True)
    disturbed = read_back(first)
    measured = report.build(disturbed, read_back(second, disturbed.tokens) if second else None)
    return {
        **common(report.SCHEMA, options.command(), seed),
        "failure_model": asdict(model),
        "network": "in-process" if no_namespaces else "namespaces",
        "wall_s": time.monotonic() - began,
        **measured,
    }


def write(values: dict[str, Any], options: ChaosOptions) -> None:
    print(report.text(values), flush=True)
    write_json(finite(values), options.json)
    if options.picture:
        from diloco._lab.chaos import picture

        picture.draw(values, options.picture)
