"""What a step pays for being a donor: python benchmarks/python/donor_cost.py [--million 16] [--json FILE]

A learner with AdamW gives its moments to one that returns, several times. The time of its training thread for a chunk
is set against its time for staging a fragment in the same run. Both are CPU time of that thread, so syncer and
recipient, which share the machine, do not count. Exit status 1 if the longest chunk of a return takes a tenth more.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import nn

import diloco

FRAGMENTS, TENSORS, RETURNS, H = 2, 8, 5, 8
STEP_S = 0.1
MOST = 1.1  # both are one pass over a fragment, and either may be ahead


class Member:
    def __init__(self, endpoint: str, name: str, million: int) -> None:
        model = nn.ParameterList(torch.zeros(million * FRAGMENTS * 1000 // TENSORS, 1000) for _ in range(TENSORS))
        self.inner = torch.optim.AdamW(model.parameters())
        self.learner = diloco.Learner(model, endpoint, learner_id=name, join_timeout_s=120)

    def step(self) -> tuple[float, set[str]]:
        """Milliseconds in the boundary, and what was done there."""
        time.sleep(STEP_S)
        before, began = self.learner.stats(), time.thread_time()
        self.learner.step()
        took, after = 1e3 * (time.thread_time() - began), self.learner.stats()
        return took, {what for what in ("stage", "adopt") if after[f"{what}_s"] > before[f"{what}_s"]}


def measure(million: int) -> dict[str, float]:
    with diloco.Syncer(preset="none", num_fragments=FRAGMENTS, sync_every=H, heartbeat_timeout_s=60) as syncer:
        donor = Member(syncer.endpoint, "donor", million)
        for parameter in donor.inner.param_groups[0]["params"]:
            parameter.grad = torch.ones_like(parameter)
        donor.learner.recover(donor.inner)
        donor.inner.step()
        steps = [donor.step() for _ in range(12 * H)]
        staging = statistics.median(took for took, done in steps[4 * H :] if done == {"stage"})
        serving, answers = donor.learner._runtime.donor, []
        answer = serving.answer

        def timed(step: int) -> None:
            began = time.thread_time()
            answer(step)
            answers[-1].append(1e3 * (time.thread_time() - began))

        serving.answer = timed
        for _ in range(RETURNS):
            answers.append([])
            back = Member(syncer.endpoint, "back", million)
            with back.learner, ThreadPoolExecutor(1) as pool:
                found = pool.submit(back.learner.recover, back.inner)
                while not found.done():
                    donor.step()
            if found.result().source != "donor":
                raise SystemExit("the returning learner got nothing from the donor")
        donor.learner.close()
    chunks = [sorted(times)[-2 * FRAGMENTS :] for times in answers]
    return {
        "staging_ms": staging,
        "chunk_ms": statistics.median(took for one in chunks for took in one),
        "longest_chunk_ms": statistics.median(one[-1] for one in chunks),
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--million", type=int, default=16, help="elements of a fragment")
    parser.add_argument("--json", type=Path, metavar="FILE")
    given = parser.parse_args()
    torch.set_num_threads(1)
    times = measure(given.million)
    for name, took in times.items():
        print(f"{name:18} {took:8.2f}   {took / times['staging_ms']:.2f} x staging")
    if given.json:
        given.json.write_text(json.dumps(times))
    sys.exit(times["longest_chunk_ms"] > MOST * times["staging_ms"])
