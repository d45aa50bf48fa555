"""One run of a script in real processes. Islands answer and adopt some steps later than simulated learners do."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.quality.run import Outcome, settings_in
from benchmarks.quality.script_run import Job, ScriptRun
from benchmarks.quality.traffic import less_traffic


@dataclass(frozen=True)
class LaunchedRun(ScriptRun):
    """Its learners have equal speeds and free links, and its script has no warm-up."""

    ranks: int = 0  # of each learner; they divide its batch


def train_launched(run: LaunchedRun) -> Outcome:
    job, settings = Job(run), settings_in(run.method)
    with tempfile.TemporaryDirectory() as scratch:
        task, out = Path(scratch, "task"), Path(scratch, "run")
        torch.save((job.model, job.take(job.steps), job.script.batch, job.script.optimizer, job.lr), task)
        options = ["--trainer", "--gpus", 0, "--learners", run.learners, "--ranks", run.ranks, "--out", out]
        options += [word for name, value in settings.items() for word in ("--setting", f"{name}={value}")]
        command = sys.executable, "-m", "diloco", "launch", *options, "-m", "benchmarks.quality.launched_loop", task
        subprocess.run([str(word) for word in command], check=True, stdout=sys.stderr)
        job.load(load_file(out / "model.safetensors"))
        events = map(json.loads, (out / "events.jsonl").read_text().splitlines())
    merges = [event for event in events if event["event"] == "merge"]
    traffic = less_traffic(job.model, settings, merges, run.learners, job.steps / run.learners)
    return Outcome(job.held_out_loss(), less_traffic=traffic)
