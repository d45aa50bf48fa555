"""How often sites with equal links sync, with all shards at the first site and with a shard at each.

    equal_links.py [--sites 8] [--seconds 60]

Each site is a network namespace with one launched learner, behind a link to a router that carries the model in int4 in
eight steps. A step is a sleep and a random change. At the end the link of one host is cut. It needs root.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from diloco._lab.testing import Host, Process, connect
from diloco._lab.workload.tail import Tail
from diloco._launcher.hosting.moving import marked

MATRICES, SHAPE, STEP_S, LINK_STEPS = 64, (64, 256), 0.1, 8
INT4_BITS = 4.125
MBIT = MATRICES * SHAPE[0] * SHAPE[1] * INT4_BITS / (LINK_STEPS * STEP_S) / 1e6
SETTINGS = ["--preset", "auto", "--setting", "wire_dtype=int4", "--setting", "downlink_dtype=int4"]
PATIENCE_S = 600.0


def train() -> None:
    import torch

    import diloco

    torch.set_num_threads(1)
    weights = {f"layers.{index}.weight": torch.zeros(SHAPE, requires_grad=True) for index in range(MATRICES)}
    changes = [1e-3 * torch.randn(SHAPE) for _ in weights]
    with diloco.Learner(list(weights.items())) as learner, torch.no_grad():
        while True:
            began = time.monotonic()
            torch._foreach_add_(list(weights.values()), changes)
            time.sleep(max(0.0, began + STEP_S - time.monotonic()))
            learner.step(1000)


class Run:
    """Launches the sites, with a shard for each. It reads the merges from the first site's event logs."""

    def __init__(self, sites: int, hosted: bool, stack: ExitStack) -> None:
        self._sites, self._stack = sites, stack
        self._folder, router = (
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            stack.enter_context(Host("hub")),
        )
        router.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        hosts = [stack.enter_context(Host(f"site{index}")) for index in range(sites)]
        self._links = [stack.enter_context(connect(router, host, rate_mbit=MBIT)) for host in hosts]
        for index, (host, link) in enumerate(zip(hosts, self._links, strict=True)):
            host.run("ip", "route", "add", "default", "via", link.address(router))
            role = ["--listen", f"{link.address(host)}:0"] if hosted or not index else []
            if index:
                self._diloco(hosts[0], "invite", "s0", f"s{index}", *["--may-host"] * hosted).wait()
            role += ["--join", f"s{index}.invite"] if index else ["--shards", str(sites), *SETTINGS]
            self._diloco(
                host, "launch", *role, "--learners", "1", "--gpus", "0", "--out", f"s{index}", __file__, "train"
            )
            self._until((self._folder / "s0/address").exists)
        self._logs = [Tail(self._folder / f"s0/events-{shard}.jsonl") for shard in range(sites)]
        self._until(lambda: len(self._hosts()) == (sites - 1) * hosted)

    def steps_between_syncs(self, seconds: float) -> float:
        """Waits until every shard has merged all sites, and returns the median over the second half of the time."""
        for log in self._logs:
            self._until(partial(self._has_merged_all, log))
        merges: list[dict[str, Any]] = []
        for _ in range(2):
            time.sleep(seconds / 2)
            merges = [one for log in self._logs for one in self._merges(log)]
        return float(statistics.median(member["steps"] for one in merges for member in one["members"]))

    def delay_of_a_lost_host(self) -> float:
        """Cuts a host off, and returns the time until the first site merges its shard."""
        site, shard = self._hosts().popitem()
        self._links[int(site[1:])].unplug()
        began = time.monotonic()
        self._until(lambda: site not in self._hosts())
        self._merges(self._logs[shard])
        self._until(lambda: bool(self._merges(self._logs[shard])))
        return time.monotonic() - began

    def _hosts(self) -> dict[str, int]:
        """Returns a shard of each host."""
        return {one.site: one.shard for one in map(marked, self._folder.glob("s0/state/shard-*")) if one}

    def _has_merged_all(self, log: Tail) -> bool:
        return any(len(one["members"]) == self._sites for one in self._merges(log))

    def _diloco(self, host: Host, *words: str) -> Process:
        command = [sys.executable, "-m", "diloco", *words]
        return self._stack.enter_context(Process(command, name=words[0], place=host, cwd=self._folder))

    @staticmethod
    def _merges(log: Tail) -> list[dict[str, Any]]:
        return [event for event in log.read() if event["event"] == "merge"]

    @staticmethod
    def _until(holds: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not holds():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the run has not got further within {PATIENCE_S:g} s")
            time.sleep(0.25)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=60.0, help="for which each run trains with all its sites")
    given = parser.parse_args()
    for sites, hosted in ((2, True), (given.sites, False), (given.sites, True)):
        with ExitStack() as stack:
            run = Run(sites, hosted, stack)
            result = {"sites": sites, "hosted": hosted, "steps_between_syncs": run.steps_between_syncs(given.seconds)}
            if hosted and sites == given.sites:
                result["delay_of_a_lost_host_s"] = round(run.delay_of_a_lost_host(), 1)
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    train() if sys.argv[1:] == ["train"] else main()
