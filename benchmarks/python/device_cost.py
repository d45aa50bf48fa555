"""The host's CPU time for a learner on a GPU, with our kernels and without: python benchmarks/python/device_cost.py

Two learners in one process take turns at whole syncs, each with a syncer of its own. They use `preset = auto` with
few fragments, so that a fragment has the size that it has in a large model. The syncers merge by the mean, which is
cheaper and makes no difference to a learner. The default device is the mock of `make test`. Its streams stand for the
GPU, so their threads do not count.
"""

from __future__ import annotations

import argparse
import json
import os
import runpy
import statistics
import time
from contextlib import ExitStack
from pathlib import Path

import torch

import diloco
from diloco._lab.testing import SyncerProcess

FRAGMENTS, TENSORS, GOAL = 2, 8, 0.4
SETTINGS = {"preset": "auto", "merge": "mean", "num_fragments": FRAGMENTS, "sync_every": 6}
PATIENCE_S = 120


def threads() -> dict[Path, str]:
    return {task: (task / "comm").read_text().strip() for task in Path("/proc/self/task").iterdir()}


def cpu_ns(tasks: list[Path]) -> int:
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks)


class Contestant:
    def __init__(
        self, stack: ExitStack, tensors: dict[str, torch.Tensor], settings: dict[str, str], kernels: bool
    ) -> None:
        self.numel = sum(tensor.numel() for tensor in tensors.values())
        self.other_path = "device_host_passes" if kernels else "device_kernel_passes"
        self.syncer = stack.enter_context(SyncerProcess(**SETTINGS | settings, heartbeat_timeout_s=PATIENCE_S)).endpoint
        before = threads()
        self.learner = stack.enter_context(
            diloco.Learner(tensors, self.syncer, join_timeout_s=PATIENCE_S, staging_threads=1, device_kernels=kernels)
        )
        own = {task: name for task, name in threads().items() if task not in before and name != "mock-stream"}
        self.all, self.worker = list(own), [task for task in own if own[task] == "diloco-device"]

    def sync(self) -> dict[str, float]:
        """Nanoseconds per parameter."""
        boundaries, worker, everything = 0, cpu_ns(self.worker), cpu_ns(self.all)
        adoptions, deadline = 0, time.monotonic() + PATIENCE_S
        while adoptions < FRAGMENTS:
            began = time.thread_time_ns()
            adoptions += self.learner.step().adopted
            boundaries += time.thread_time_ns() - began
            self.rest(deadline)
        if self.learner.stats()[self.other_path] > 0:
            raise SystemExit("the kernels did not do all the work; the warning above says why")
        synced = self.numel * adoptions / FRAGMENTS
        return {
            "staging and adoption": (boundaries + cpu_ns(self.worker) - worker) / synced,
            "with the network threads": (boundaries + cpu_ns(self.all) - everything) / synced,
        }

    def rest(self, deadline: float) -> None:
        """A step lasts as long as the device, the worker and the syncer need."""
        torch.accelerator.synchronize()
        while time.monotonic() < deadline:
            time.sleep(0.05)
            stats = self.learner.stats()
            if (
                not stats["device_backlog"]
                and diloco.status(self.syncer)["rounds_merged"] >= stats["contributions_sent"]
            ):
                return
        raise SystemExit(f"a sync took longer than {PATIENCE_S} s; lower --million")


def measure(device: str, million: int, syncs: int, settings: dict[str, str]) -> dict[str, dict[str, float]]:
    noise = torch.randn(million * 1000 // TENSORS, 1000).to(device)
    with ExitStack() as stack:
        contestants = {}
        for path in ("kernels", "host"):
            tensors = {f"w{index}": noise.clone().requires_grad_() for index in range(TENSORS)}
            contestants[path] = Contestant(stack, tensors, settings, path == "kernels")
            for tensor in tensors.values():
                tensor.detach().add_(noise, alpha=0.01)
        turns = [{path: one.sync() for path, one in contestants.items()} for _ in range(syncs + 1)][1:]
    for turn in turns:
        turn["ratio"] = {name: turn["kernels"][name] / turn["host"][name] for name in turn["host"]}
    return {
        key: {name: statistics.median(turn[key][name] for turn in turns) for name in turns[0][key]} for key in turns[0]
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("settings", nargs="*", metavar="SETTING=VALUE")
    parser.add_argument("--device", default="mock", choices=["mock", "cuda"])
    parser.add_argument("--million", type=int, default=64, help="parameters of each learner")
    parser.add_argument("--syncs", type=int, default=7, help="that are measured, after one that warms up")
    parser.add_argument("--json", type=Path, metavar="FILE")
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.device == "mock":
        runpy.run_path(str(Path(__file__).resolve().parents[2] / "tests/python/support/mock_device.py"))["install"]()
    result = measure(given.device, given.million, given.syncs, dict(word.split("=", 1) for word in given.settings))
    print(f"{'ns per parameter and sync':26}" + "".join(f"{key:>9}" for key in result))
    for name in result["ratio"]:
        print(f"{name:26}" + "".join(f"{column[name]:9.2f}" for column in result.values()))
    print(f"The goal is a ratio of at most {GOAL}.", flush=True)
    if given.json:
        given.json.write_text(json.dumps(result))
    os._exit(0)  # the streams of the mock device never end


if __name__ == "__main__":
    main()
