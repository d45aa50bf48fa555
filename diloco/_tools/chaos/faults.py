"""Carries out a script. Faults of one process or one link follow each other; all others overlap as they are drawn."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager

from diloco._tools.chaos.cluster import POLL_S, Cluster
from diloco._tools.chaos.learner import REPORT_EVERY
from diloco._tools.chaos.record import Hit
from diloco._tools.chaos.script import NETWORK_FAULTS, SYNCER, Fault

LOSS = 0.1  # of the packets, both ways
DELAY_MS = 150.0  # one way


async def carry_out(cluster: Cluster, script: list[Fault]) -> None:
    """Returns when the last fault is over. Raises the first Violated."""

    async def in_turn(faults: list[Fault]) -> None:
        for fault in faults:
            await asyncio.sleep(fault.at_s - cluster.now())
            await (OF_SYNCER if fault.target == SYNCER else OF_LEARNER)[fault.kind](cluster, fault)

    queues: dict[tuple[str, bool], list[Fault]] = {}
    for fault in script:
        queues.setdefault((fault.target, fault.kind in NETWORK_FAULTS), []).append(fault)
    try:
        async with asyncio.TaskGroup() as group:
            for queue in queues.values():
                group.create_task(in_turn(queue))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


@contextmanager
def logged(cluster: Cluster, kind: str, target: str) -> Iterator[None]:
    """Prints and records a fault that lasts as long as the block."""
    cluster.look()
    log = cluster.log
    if target == SYNCER:
        pid, phase = cluster.syncer.pid, next(iter(log.open_rounds.values()), "idle")
    else:
        pid = cluster.learners[target].pid
        phase = "merged" if log.merges[pid] else "joined" if log.joins[pid] else "starting"
    hit = Hit(kind, target, pid, phase, round(cluster.now(), 3), 0.0)
    cluster.record.hits.append(hit)
    what = f"kill {len(cluster.record.kills)}" if kind == "kill" else kind
    print(f"{hit.at_s:7.1f} s  {what:<10} {target:<10} pid {pid:<8} {phase}", flush=True)
    try:
        yield
    finally:
        hit.until_s = round(cluster.now(), 3)


async def train_on(cluster: Cluster, names: Iterable[str], fault: Fault) -> None:
    """Lets a fault last its time, and then until these learners, if they are training, have made further steps."""
    await asyncio.sleep(fault.lasts_s)
    cluster.look()
    lives = [cluster.learners[name] for name in names]
    goals = [(life, life.steps + REPORT_EVERY) for life in lives if life.steps]
    await cluster.until(
        lambda: all(life.steps >= goal or life.status is not None for life, goal in goals),
        f"learners to train on during the {fault.kind} of {fault.target}",
        "nobody_waits",
    )


async def kill_learner(cluster: Cluster, fault: Fault) -> None:
    async def kill() -> None:
        with logged(cluster, "kill", fault.target):
            await cluster.end_learner(fault.target, signal.SIGKILL)
            await asyncio.sleep(fault.lasts_s)
            await cluster.start_learner(fault.target)

    await cluster.merged(fault.target)
    await kill()
    if fault.again_s is not None:
        await asyncio.sleep(fault.again_s)
        await kill()


async def stop_learner(cluster: Cluster, fault: Fault) -> None:
    with logged(cluster, "stop", fault.target):
        cluster.learners[fault.target].send(signal.SIGSTOP)
        await asyncio.sleep(fault.lasts_s)
        cluster.learners[fault.target].send(signal.SIGCONT)


async def poison(cluster: Cluster, fault: Fault) -> None:
    await cluster.merged(fault.target)
    life, nans = cluster.learners[fault.target], cluster.log.nans
    with logged(cluster, "nan", fault.target):
        before = nans[life.pid]
        life.send(signal.SIGUSR1)
        await cluster.until(lambda: nans[life.pid] > before, f"the NaN of {fault.target} to be refused", "quarantine")
        await cluster.merged(fault.target, more=2)  # one may have been sent before the NaN


async def degrade_link(cluster: Cluster, fault: Fault) -> None:
    with logged(cluster, fault.kind, fault.target):
        cluster.network.shape(fault.target, **({"loss": LOSS} if fault.kind == "loss" else {"delay_ms": DELAY_MS}))
        await asyncio.sleep(fault.lasts_s)
        cluster.network.shape(fault.target)


async def partition(cluster: Cluster, fault: Fault) -> None:
    with logged(cluster, "partition", fault.target):
        cluster.network.links[fault.target].unplug()
        await train_on(cluster, [fault.target], fault)
        cluster.network.links[fault.target].plug()


async def stop_syncer(cluster: Cluster, fault: Fault) -> None:
    with logged(cluster, "stop", SYNCER):
        cluster.syncer.pause()
        await train_on(cluster, cluster.learners, fault)
        cluster.syncer.resume()


async def kill_in_a_round(cluster: Cluster, fault: Fault) -> None:
    def caught() -> bool:
        """A round takes milliseconds: only the log of a stopped syncer proves that one is still open."""
        if cluster.log.open_rounds:
            cluster.syncer.pause()
            cluster.log.read()
            if cluster.log.open_rounds:
                return True
            cluster.syncer.resume()
        return False

    await cluster.until(caught, "the syncer to open a round")
    with logged(cluster, "kill", SYNCER):
        cluster.kill_syncer()
        await train_on(cluster, cluster.learners, fault)


@asynccontextmanager
async def disk_full(cluster: Cluster) -> AsyncIterator[None]:
    """No version can be stored. The block begins once the syncer has complained."""

    async def keep_full() -> None:
        while True:
            cluster.disk.fill()
            await asyncio.sleep(POLL_S)

    await cluster.next_round()
    with logged(cluster, "full_disk", SYNCER):
        filling = asyncio.create_task(keep_full())
        try:
            await cluster.until(lambda: cannot_store(cluster), "the syncer to say that the disk is full")
            yield
        finally:
            filling.cancel()
            cluster.disk.free()
    await cluster.until(
        lambda: not cluster.syncer.running or not cannot_store(cluster),
        "the syncer to store versions again",
    )


def cannot_store(cluster: Cluster) -> bool:
    """Whether that is the last thing that the syncer has said about its storage."""
    return "cannot be" in next((line for line in reversed(cluster.syncer.stderr_lines) if "storage: " in line), "")


async def fill_disk(cluster: Cluster, fault: Fault) -> None:
    async with disk_full(cluster):
        await train_on(cluster, cluster.learners, fault)


async def kill_syncer(cluster: Cluster, fault: Fault) -> None:
    await kill_in_a_round(cluster, fault)
    cluster.start_syncer()


async def kill_on_full_disk(cluster: Cluster, fault: Fault) -> None:
    async with disk_full(cluster):
        await kill_in_a_round(cluster, fault)
    cluster.start_syncer()


OF_LEARNER = {
    "kill": kill_learner,
    "stop": stop_learner,
    "nan": poison,
    "loss": degrade_link,
    "delay": degrade_link,
    "partition": partition,
}
OF_SYNCER = {"kill": kill_syncer, "kill_on_full_disk": kill_on_full_disk, "stop": stop_syncer, "full_disk": fill_disk}
