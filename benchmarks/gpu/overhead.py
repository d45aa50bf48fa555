"""What `diloco launch --trainer` adds to the steps, the start and the end of a script that has a GPU to itself."""

from __future__ import annotations

import statistics
import time
from functools import partial
from importlib import import_module
from itertools import pairwise

from benchmarks.gpu.bench import Bench, Result
from benchmarks.gpu.run import Run, gpus_in_turn


def time_script(bench: Bench, size: str, how: str) -> Result:
    """The steps' times are those of the second half, since a run begins with more syncs than it goes on with."""
    with Run(bench, f"overhead/{size}/{how}", "trainer", bench.sizes.trainers[size], output="output") as run:
        import_module("benchmarks.gpu.trainer")  # Neither side is to pay for a cold page cache.
        began = time.time()
        if how == "launched":
            run.launch("--trainer", "--learners", 1, gpus=gpus_in_turn(1))
        else:
            run.python("alone", *run.script, gpus=gpus_in_turn(1))
        run.wait()
        ended, times = time.time(), [note["time"] for note in run.journal.notes("step")]
        lengths = [after - before for before, after in pairwise(times[len(times) // 2 :])]
        result = {"start_s": times[0] - began, "save_s": ended - times[-1], "training_s": times[-1] - times[0]}
        result |= {"step_s": statistics.mean(lengths), "median_step_s": statistics.median(lengths)}
        return result | (run.syncs() if how == "launched" else {})


def measure(bench: Bench) -> None:
    for size in bench.sizes.trainers:
        for how in ("alone", "launched"):
            bench.once(f"overhead/{size}/{how}", partial(time_script, bench, size, how))
