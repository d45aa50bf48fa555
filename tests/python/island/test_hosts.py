"""Islands of several hosts, started by torchrun, on network namespaces whose cables are pulled."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from launch import SUPPORT

from diloco._lab.testing import Process

AGAIN = 'until "$@"; do echo "torchrun ended with an error" >&2; sleep 0.1; done'
TIMEOUT_S = 5.0  # of the island's own collectives


class Site:
    """The syncer's host; a1 and a2, an island with a network of its own; b, an island of one process. As on many a
    machine, each host's name resolves to a loopback address on it, where no other host would find a rank."""

    def __init__(self, run: Any, host: Callable[..., Any], link: Callable[..., Any], folder: Path) -> None:
        names = folder / "hosts"
        names.write_text("127.0.0.1 localhost\n127.0.1.1 trainer\n")
        self.hosts = {name: host(name, hostname="trainer", hosts_file=names) for name in ("a1", "a2", "b")}
        center = host("syncer")
        self.syncer = run.syncer(bind="0.0.0.0:0", insecure=True, place=center)
        self.up = {name: link(there, center) for name, there in self.hosts.items()}
        self.between = link(self.hosts["a1"], self.hosts["a2"])
        self.ledgers = run.ledgers

    def start(self, process: Callable[..., Any], name: str, island: str, *torchrun: str, **variables: str) -> Process:
        argv = ["bash", "-c", AGAIN, "bash", sys.executable, "-m", "torch.distributed.run", *torchrun]
        argv += [str(SUPPORT / "island_node.py"), "--learner-id", island]
        argv += ["--syncer", f"{self.up[name].address(self.syncer.place)}:{self.syncer.port}"]
        argv += ["--timeout-s", f"{TIMEOUT_S:g}", "--ledgers", str(self.ledgers)]
        new: Process = process(Process, argv, name=name, env=variables, place=self.hosts[name])
        return new

    def node(self, process: Callable[..., Any], name: str, rank: int) -> Process:
        master, interface = self.between.address(self.hosts["a1"]), self.between.device(self.hosts[name])
        torchrun = ["--nnodes=2", f"--node-rank={rank}", f"--master-addr={master}", "--master-port=29500"]
        return self.start(process, name, "a", *torchrun, GLOO_SOCKET_IFNAME=interface)

    def cables_of_a2(self) -> list[Any]:
        return [self.up["a2"], self.between]


def of(learner: str) -> Callable[[Mapping[str, Any]], bool]:
    return lambda event: event["learner"] == learner


def steps(process: Process, start: int) -> list[dict[str, Any]]:
    return [event for event in process.events[start:] if event["event"] == "step"]


def lines(*nodes: Process) -> dict[Process, int]:
    """How many each has written to stderr so far."""
    return {node: len(node.stderr_lines) for node in nodes}


def undisturbed(process: Process, start: int) -> None:
    """Its steps since then waited neither for the syncer nor for another island's timeout."""
    process.wait_for("step", lambda _: len(steps(process, start)) >= 20, start=start)
    made = steps(process, start)
    assert made[-1]["longest_call_s"] < 1.0
    assert max(step["gap_s"] for step in made) < TIMEOUT_S / 2


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_hosts_are_lost_and_come_back(run, host, link, process, tmp_path, record_property) -> None:
    site = Site(run, host, link, tmp_path)
    syncer = site.syncer
    a1, a2 = site.node(process, "a1", 0), site.node(process, "a2", 1)
    b = site.start(process, "b", "b", "--master-addr=127.0.0.1", "--master-port=29500")
    for island in ("a", "b"):
        syncer.wait_merges(island, 2, start=0)
    first = syncer.wait_for("join", of("a"))["incarnation"]

    # b, an island of one: silence is noticed, it trains on alone, the island of two goes on, and b comes back.
    event, step, of_a = syncer.mark(), b.mark(), a1.mark()
    site.up["b"].unplug()
    syncer.wait_for("leave", of("b"), start=event)
    b.wait_for("step", lambda made: made["state"] == "away", start=step)
    alone = b.mark()
    syncer.wait_merges("a", 4)
    b.wait_for("step", lambda made: made["step"] >= steps(b, step)[0]["step"] + 20, start=alone)
    site.up["b"].plug()
    syncer.wait_for("join", of("b"), start=event)
    syncer.wait_merges("b", 2)
    undisturbed(b, step)
    undisturbed(a1, of_a)

    # a2 cannot reach the syncer: the island trains on as one, away from the run, and returns as the same incarnation.
    event, of_a = syncer.mark(), a1.mark()
    site.up["a2"].unplug()
    assert syncer.wait_for("leave", of("a"), start=event)["why"].startswith("part 1 silent")
    syncer.wait_merges("b", 4)
    for _ in range(20):
        a1.wait_for("step", start=a1.mark())
    site.up["a2"].plug()
    syncer.wait_merges("a", 2)
    undisturbed(a1, of_a)
    incarnations = {seen["incarnation"] for seen in syncer.events if seen["event"] == "join" and seen["learner"] == "a"}
    assert incarnations == {first}

    # a2 is gone altogether: its island stands still until its own timeout, ends, waits for the host; nobody else does.
    event, of_b, said = syncer.mark(), b.mark(), lines(a1, a2)
    for cable in site.cables_of_a2():
        cable.unplug()
    syncer.wait_for("leave", of("a"), start=event)
    for node, start in said.items():
        node.wait_line(f"Timed out waiting {TIMEOUT_S * 1000:.0f}ms", start=start)
        node.wait_line("torchrun ended with an error", start=start)
    syncer.wait_merges("b", 4)
    undisturbed(b, of_b)
    for cable in site.cables_of_a2():
        cable.plug()
    syncer.wait_for("join", lambda seen: seen["learner"] == "a" and seen["incarnation"] != first, start=event)
    syncer.wait_merges("a", 2)

    # The process on a2 is killed: that is no silence, the others of its island fail at once.
    event, said = syncer.mark(), lines(a1, a2)
    worker = [seen for seen in a2.events if seen["event"] == "start"][-1]
    os.kill(worker["pid"], signal.SIGKILL)
    syncer.wait_for("leave", of("a"), start=event)
    for node, start in said.items():
        node.wait_line("torchrun ended with an error", start=start)
    syncer.wait_for("join", of("a"), start=event)
    syncer.wait_merges("a", 2)
    undisturbed(b, of_b)
    gaps = [made["gap_s"] for made in steps(b, of_b)]
    record_property("longest step of the other island meanwhile s", round(max(gaps), 4))

    for node in (a1, b):
        node.close_stdin()
    for node in (a1, a2, b):
        assert node.wait() == 0, node.tail()
    report = run.end(syncer)
    assert len(report["learners"]["a"]["incarnations"]) == 3
    assert len(report["learners"]["b"]["incarnations"]) == 1
