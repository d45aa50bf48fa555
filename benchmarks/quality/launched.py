"""Launches the study's fine-tuning scripts with two real learners, and prints their share of the script's gain.

    .venv/bin/python -m benchmarks.quality.launched [--ranks 1 2] [SCRIPT ...]

DDP islands answer and adopt some steps later than the study's simulated learners.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.quality.script_run import Epoch, ScriptRun, baselines, held_out_loss, share_of_gain, train_script
from benchmarks.quality.scripts import SCRIPTS


def launched_loss(run: ScriptRun, ranks: int) -> float:
    script = SCRIPTS[run.script]
    model = script.model(run.seed, run.weights)
    epoch = Epoch(run, len(model.data.rows))
    rows = torch.cat([epoch.take() for _ in range(run.steps)])
    with tempfile.TemporaryDirectory() as scratch:
        torch.save((model, rows, script.batch, script.lr), task := Path(scratch, "task"))
        options = "--trainer", "--gpus", 0, "--learners", run.learners, "--ranks", ranks, "--out", Path(scratch, "run")
        command = sys.executable, "-m", "diloco", "launch", *options, "-m", "benchmarks.quality.launched_loop", task
        subprocess.run([str(word) for word in command], check=True, stdout=sys.stderr)
        weights = load_file(Path(scratch, "run/model.safetensors"))
        for name, parameter in model.named_parameters():
            if parameter.requires_grad:
                parameter.data.copy_(weights[name])
    return held_out_loss(run, model)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scripts", nargs="*", metavar="SCRIPT", default=["lora", "full", "classifier"])
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 2], help="of each learner")
    parser.add_argument("--steps", type=int, default=60, help="of the script alone")
    given = parser.parse_args()
    for name in given.scripts:
        run = ScriptRun("preset=auto", name, learners=2, steps=given.steps)
        before, alone = (train_script(one).loss for one in baselines(run))
        for ranks in given.ranks:
            share = share_of_gain(before, alone, launched_loss(run, ranks))
            print(f"{name}, --ranks {ranks}: {share:.0%} of the gain from {before:.3f} to {alone:.3f}", flush=True)


if __name__ == "__main__":
    main()
