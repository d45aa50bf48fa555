"""Prints held-out losses after a take-over, and after recover() from another site, each beside an undisturbed run."""

from __future__ import annotations

import argparse
import copy
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch
from safetensors.torch import load_model

from benchmarks.quality.subwords import CONTEXT
from benchmarks.quality.workloads import WORKLOADS
from benchmarks.survival.train import LEARNING_RATE, adamw, backward
from diloco._lab.testing import Process
from diloco._launcher.state.presence import read_record

PATIENCE_S = 7200
LISTEN = ("--listen", "127.0.0.1:0")
KEEP_FREED_MEMORY = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(2**31 - 1)}  # It spares page faults.


def two_sites(task: str, steps: int, seed: int, *, loses_the_first: bool) -> float:
    """Each site has one learner. The one that takes over goes on with two."""
    workload = WORKLOADS[task]
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        home, budget = Path(scratch), 2 * steps * workload.batch
        torch.save(workload.rows(False)[::CONTEXT], home / "rows")

        def start(*words: object) -> Process:
            command = [sys.executable, "-m", "diloco", *map(str, words)]
            return stack.enter_context(Process(command, name=str(words[0]), cwd=home, env=KEEP_FREED_MEMORY))

        def launch(out: str, learners: int, *words: object) -> Process:
            script = "-m", "benchmarks.survival.train", "rows", task, seed
            return start("launch", "--gpus", 0, "--learners", learners, "--out", out, *words, *script)

        first = launch("paris", 1, *LISTEN, "--preset", "auto", "--max-tokens", budget)
        first.wait_line("lets another site join", stream="stdout")
        start("invite", "paris", "lyon").wait()
        lyon = launch("lyon", 1, "--join", "lyon.invite")
        if loses_the_first:
            while lyon.running and _tokens(home / "lyon") < budget / 2:
                time.sleep(0.5)
            first.kill()
            shutil.rmtree(home / "paris", ignore_errors=True)
            lyon.wait_line("The syncer does not answer", stream="stdout")
            lyon = launch("lyon", 2, "--take-over", *LISTEN)
        lyon.wait_success(PATIENCE_S)
        load_model(model := workload.model(seed), home / "lyon/model.safetensors")
        return workload.held_out_loss(model)


def _tokens(site: Path) -> int:
    return sum(read_record(file).get("tokens", 0) for file in site.glob("timeline-*/run.json"))


def take_over(task: str, steps: int, seed: int) -> dict[str, float]:
    cases = {"undisturbed": False, "taken over": True}
    return {name: two_sites(task, steps, seed, loses_the_first=loses) for name, loses in cases.items()}


def moments(task: str, steps: int, seed: int) -> dict[str, float]:
    """One learner alone gets fresh moments at half of its run. With torch's beta2, it keeps their errors to the end."""
    workload, losses = WORKLOADS[task], {}
    draw = workload.batches(seed, workload.batch)
    batches = [draw() for _ in range(steps)]

    def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, span: range) -> None:
        for step in span:
            optimizer.param_groups[0]["lr"] = LEARNING_RATE * workload.recipe.schedule(step + 1, step / steps)
            backward(model, batches[step])
            optimizer.step()

    at_half = (model := workload.model(seed)), adamw(model, beta2=0.999)
    train(*at_half, range(steps // 2))
    for name in ("exact", "fresh"):
        model, optimizer = copy.deepcopy(at_half)
        if name == "fresh":
            optimizer.state.clear()
        train(model, optimizer, range(steps // 2, steps))
        losses[name] = workload.held_out_loss(model)
    return losses


def main() -> None:
    cases = {"take-over": take_over, "moments": moments}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=cases, nargs="+", default=list(cases))
    parser.add_argument("--task", choices=WORKLOADS, default="gpt2-50k")
    parser.add_argument("--steps", type=int, default=300, help="of each learner")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    given = parser.parse_args()
    torch.set_num_threads(1)
    for case in given.only:
        for seed in given.seeds:
            losses = cases[case](given.task, given.steps, seed)
            baseline = next(iter(losses.values()))
            shown = (f"{name} {loss:.3f} ({loss / baseline - 1:+.2%})" for name, loss in losses.items())
            print(f"{case}, seed {seed}: {', '.join(shown)}", flush=True)


if __name__ == "__main__":
    main()
