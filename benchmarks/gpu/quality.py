"""The held-out loss of a Llama that is trained alone, under DDP and by real learners."""

from __future__ import annotations

import json
import math
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import pairwise

import torch

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.link import Link
from benchmarks.gpu.llama import Llama, device_type, held_out_loss
from benchmarks.gpu.run import Run, gpus_in_turn
from benchmarks.gpu.train import Training

FIRST_LR = 2e-3
STEPS_FOR_THE_MODEL = 64  # The slow link needs so many steps for the weights in bf16.
SWITCHING = 1.1  # A GPU needs this much longer for the steps of processes that take turns on it.


def best_of(results: dict[str, Result], prefix: str) -> Result | None:
    """Returns the run with the lowest loss among those whose names have this prefix."""
    runs = [run for name, run in results.items() if name.startswith(f"{prefix}/")]
    return min(runs, key=lambda run: run["loss"], default=None)


def search(loss_at: Callable[[float], float], lr: float, doublings: int) -> float:
    """Returns a learning rate that is better than its half and its double, or the last one that it may try."""
    for factor in (0.5, 2.0):
        for _ in range(doublings):
            if loss_at(lr) <= loss_at(lr * factor):
                break
            lr *= factor
    return lr


def without_diloco(bench: Bench, optimizer: str, steps: int, ranks: int, lr: float) -> float:
    """Returns the loss, which is infinite if the training has diverged."""

    def train() -> Result:
        job = replace(bench.sizes.llama, steps=steps)
        training = Training(job, bench.text, bench.sizes.compiled, optimizer, lr, ranks)
        training.schedule()
        began = time.monotonic()
        for _ in range(steps):
            training.step()
        weights = training.model.cpu().state_dict()
        step_s = (time.monotonic() - began) / steps
        loss = held_out_loss(weights, bench.text, job, bench.sizes.held_out_batches)
        return {"loss": math.inf if math.isnan(loss) else loss, "lr": lr, "steps": steps, "step_s": step_s}

    return float(bench.once(f"{optimizer}/{'ddp' if ranks > 1 else f'alone/{steps}'}/{lr:g}", train)["loss"])


def alone(bench: Bench, optimizer: str) -> None:
    """Searches at a quarter of the length and at the full one, and tries the best rates of both at half of it."""
    steps, doublings = bench.sizes.llama.steps, bench.sizes.doublings
    short = search(partial(without_diloco, bench, optimizer, steps // 4, 1), FIRST_LR, doublings)
    full = search(partial(without_diloco, bench, optimizer, steps, 1), short, doublings)
    for lr in (full, short):
        without_diloco(bench, optimizer, steps // 2, 1, lr)


def tuned_script(bench: Bench, optimizer: str) -> Result:
    if (best := best_of(bench.results, f"{optimizer}/alone/{bench.sizes.llama.steps}")) is None:
        raise RuntimeError(f"expected a result of the script alone with {optimizer}; run that part first")
    return best


def ddp(bench: Bench, optimizer: str) -> None:
    sizes = bench.sizes
    loss_at = partial(without_diloco, bench, optimizer, sizes.llama.steps // sizes.learners, sizes.learners)
    search(loss_at, 2 * tuned_script(bench, optimizer)["lr"], sizes.doublings)


def launch_sites(run: Run, learners: int, bytes_per_s: float, links: ExitStack) -> None:
    """Launches one learner beside the syncer, and each of the others as a site behind its own link."""

    def syncer() -> str:
        return str(json.loads(record.read_text())["syncer"]) if record.exists() else ""

    gpus, record = gpus_in_turn(learners), run.out / "launch.json"
    run.launch("--learners", 1, "--listen", "127.0.0.1:0", "--merge-device", "cpu", gpus=gpus[:1])
    run.wait_until(syncer)
    port = int(syncer().rpartition(":")[2])
    for index in range(1, learners):
        site, link = f"site{index}", links.enter_context(closing(Link(port, bytes_per_s)))
        invitation = run.folder / f"{site}.invite"
        run.diloco("invite", "--file", invitation, run.out, site)
        run.wait_until(invitation.exists)
        joining = ("--join", invitation, "--syncer", link.address, "--learners", 1)
        run.launch(*joining, gpus=gpus[index : index + 1], site=site)


def with_diloco(bench: Bench, optimizer: str, case: str, merge_device: str = "cpu", link_step_s: float = 0) -> Result:
    """With a `link_step_s`, the links are slow for steps of that length."""

    def train() -> Result:
        sizes, script, began = bench.sizes, tuned_script(bench, optimizer), time.time()
        sharing = math.ceil(sizes.learners / max(1, torch.cuda.device_count()))
        step_s = link_step_s or script["step_s"] * sharing * SWITCHING
        order = {"text": bench.text, "compiled": sizes.compiled, "optimizer": optimizer, "lr": script["lr"]}
        result: Result = {"lr": script["lr"], "learners": sizes.learners}
        run = Run(bench, f"{optimizer}/{case}", "train", sizes.llama, learners=sizes.learners, step_s=step_s, **order)
        with run, ExitStack() as links:
            if link_step_s:
                model_bytes = 2 * sum(weight.numel() for weight in Llama(sizes.llama).parameters())
                result["bytes_per_s"] = model_bytes / (STEPS_FOR_THE_MODEL * step_s)
                launch_sites(run, sizes.learners, result["bytes_per_s"], links)
            else:
                options = ("--learners", sizes.learners, "--merge-device", merge_device)
                run.launch(*options, gpus=gpus_in_turn(sizes.learners + (merge_device == "cuda")))
            run.wait()
            if any("[merge-on-host]" in log.read_text() for log in (run.out / "logs").iterdir()):
                raise RuntimeError(f"the CPU has merged in place of the GPU; the logs in {run.out} say why")
            return result | {"loss": run.loss(), "launch_s": time.time() - began} | times_of(run) | run.syncs()

    return bench.once(f"{optimizer}/{case}", train)


def times_of(run: Run) -> Result:
    """The training lasts from the moment when all scripts are ready until the first site has the final weights."""
    steps = sorted(run.journal.notes("step"), key=lambda note: note["pid"])
    lengths = [after["time"] - before["time"] for before, after in pairwise(steps) if before["pid"] == after["pid"]]
    ready = sorted(run.journal.notes("ready"), key=lambda note: note["time"])
    began = max({note["learner"]: note["time"] for note in reversed(ready)}.values())  # A restart does not move it.
    ended = max(note["time"] for note in run.journal.notes("end") if note["learner"].startswith(str(run.out)))
    return {"steps": len(steps), "step_s": statistics.median(lengths), "training_s": ended - began}


def learners(bench: Bench, optimizer: str) -> None:
    unlimited = with_diloco(bench, optimizer, "unlimited")
    with_diloco(bench, optimizer, "slow", link_step_s=unlimited["step_s"])


def merged_on_gpu(bench: Bench) -> None:
    with_diloco(bench, "adamw", "gpu-merge", device_type())
