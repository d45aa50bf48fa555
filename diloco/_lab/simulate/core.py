"""Runs the C++ models, several at a time: they do not hold Python's lock."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from typing import Any

from diloco._base.display.command import ProgressLine
from diloco._lab.native import _C_lab
from diloco._tools.report import cores

Spec = dict[str, Any]


def _answer(model: Callable[[str], str], spec: Spec) -> Spec:
    result: Spec = json.loads(model(json.dumps(spec)))
    return result


def decoupled(spec: Spec) -> Spec:
    """Simulates a decoupled run. Raises RuntimeError if an invariant of the virtual cluster did not hold."""
    result = _answer(_C_lab.lab_decoupled, spec)
    if result["violations"]:
        raise RuntimeError(f"an invariant of the virtual cluster did not hold: {result['violations'][0]}")
    return result


def goodput(failures: Spec, horizon_s: float, seed: int = 0) -> Spec:
    """Returns one job's goodput under these failures, both sampled and in a closed form that needs no seed."""
    return _answer(_C_lab.lab_goodput, {"failures": failures, "horizon_s": horizon_s, "seed": seed})


def percents(result: Spec, *names: str) -> dict[str, float]:
    return {name: 100.0 * result[name] for name in names}


def cost(spec: Spec) -> float:
    """Returns about how long a decoupled simulation takes, in any unit."""
    steps = sum(float(spec["horizon_s"]) / float(learner["step_s"]) for learner in spec["learners"])
    return steps * (1 + len(spec["learners"]) / 16)


def run_all(specs: Sequence[Spec], workers: int = 0) -> list[Spec]:
    """Runs decoupled simulations, the longest first, and returns the results in the order of the specs.

    Ctrl-C waits for those that run.
    """
    order = sorted(range(len(specs)), key=lambda i: -cost(specs[i]))
    progress = ProgressLine(sum(map(cost, specs)))
    results: list[Spec] = [{}] * len(specs)
    done = 0.0
    pool = ThreadPoolExecutor(max_workers=workers or cores())
    try:
        pending = {pool.submit(decoupled, specs[i]): i for i in order}
        while pending:
            finished, _ = wait(pending, timeout=1.0, return_when=FIRST_COMPLETED)
            for future in finished:
                i = pending.pop(future)
                results[i] = future.result()
                done += cost(specs[i])
            progress.at(done, f"{len(specs) - len(pending)} of {len(specs)} simulations")
    finally:
        pool.shutdown(wait=True, cancel_futures=True)
    return results
