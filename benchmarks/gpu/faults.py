"""Two islands of two ranks, without a fault, and with an error in one rank of each and a stop of the whole run."""

from __future__ import annotations

import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.journal import Note
from benchmarks.gpu.run import Run, visible_gpus

KINDS = ("ddp", "fsdp2", "split_replicas")
ISLANDS, RANKS = 2, 2
PATIENCE_S = 100  # An island that needs longer counts as not back.
STEPS_BEFORE_THE_STOP = 5


def launch(run: Run) -> None:
    own = visible_gpus()[: ISLANDS * RANKS] if len(visible_gpus()) >= ISLANDS * RANKS else []
    run.launch(
        "--learners", ISLANDS, "--ranks", RANKS, "--gpus", RANKS if own else 0, "--merge-device", "cpu", gpus=own
    )


def return_of(run: Run, learner: str, since: float) -> Result | None:
    """Returns when the island's next process made its first step, and how many steps its Adam has forgotten."""
    steps = [note for note in run.journal.notes("step") if note["learner"] == learner]
    at = next((at for at, note in enumerate(steps) if note["time"] > since and note["own_step"] == 0), None)
    if at is None:
        return None
    had, has = steps[at - 1]["adam_steps"] + 1 if at else 0, steps[at]["adam_steps"]
    return {"back_s": steps[at]["time"] - since, "adam_steps_before": had, "adam_steps_after": has}


def all_train_again(run: Run) -> bool:
    def has_gone_on(error: Note) -> bool:
        later = [note for note in steps if note["learner"] == error["learner"] and note["pid"] != error["pid"]]
        return len(later) >= STEPS_BEFORE_THE_STOP

    steps = run.journal.notes("step")
    return sum(map(has_gone_on, run.journal.notes("error"))) == ISLANDS


def disturb(run: Run) -> Result:
    run.wait_until(lambda: run.journal.notes("error"))
    are_back = run.wait_until(partial(all_train_again, run), PATIENCE_S)
    errors = run.journal.notes("error")
    result: Result = {"after_error": [return_of(run, error["learner"], error["time"]) for error in errors]}
    if not are_back:
        return result
    stopped = time.time()
    run.diloco("stop", run.out)
    run.wait()
    continued = time.time()
    launch(run)
    run.wait()
    after_stop = [return_of(run, error["learner"], continued) for error in errors]
    return result | {"stop_s": continued - stopped, "after_stop": after_stop, "loss": run.loss()}


def train(bench: Bench, kind: str, faulty: bool) -> Result:
    job, gpus = bench.sizes.island, visible_gpus()
    order = {
        "kind": kind,
        "text": bench.text,
        "step_s": bench.sizes.island_step_s,
        "error_at": job.steps // 10 if faulty else None,
        "shared_gpu": gpus[0] if 0 < len(gpus) < ISLANDS * RANKS else None,
    }
    with Run(bench, f"islands/{kind}/{faulty}", "island_start", job, **order) as run:
        launch(run)
        if faulty:
            result = disturb(run)
        else:
            run.wait()
            result = {"loss": run.loss()}
        return result | {"backend": run.journal.notes("step")[0]["backend"]}


def measure(bench: Bench) -> None:
    """Runs as many launches at once as the cores allow, since their steps mostly sleep."""
    cases = {f"islands/{kind}/faults": (kind, True) for kind in KINDS}
    cases |= {f"islands/{kind}/calm": (kind, False) for kind in KINDS}
    if cases.keys() <= bench.results.keys():
        return
    _ = bench.text  # The threads must not each make it.
    with ThreadPoolExecutor(max(1, len(os.sched_getaffinity(0)) // (ISLANDS * RANKS))) as pool:
        runs = [pool.submit(bench.once, name, partial(train, bench, *case)) for name, case in cases.items()]
        try:
            wait(runs)
        finally:
            bench.deadline = 0  # After an interruption, this ends the runs.
    if failures := [f"{name}: {run.exception()!r}" for name, run in zip(cases, runs, strict=True) if run.exception()]:
        raise RuntimeError("\n".join(failures))
