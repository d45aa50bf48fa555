"""Carries out a script. Faults of one learner, of one link, or of the syncer with all its shards follow each other;
all others overlap as they are drawn."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager

from diloco._lab.chaos import job
from diloco._lab.chaos.cluster import POLL_S, ChaosCluster, ChaosShard
from diloco._lab.chaos.learner import REPORT_EVERY, SPOILERS
from diloco._lab.chaos.record import Hit, Violated
from diloco._lab.chaos.script import FINITE_FAULTS, NETWORK_FAULTS, SILENCES, SYNCER, Fault

LOSS = 0.1  # of the packets, both ways
DELAY_MS = 150.0  # one way
SPOIL_ATTEMPTS = 3  # a learner that is cut off meanwhile drops the spoilt weights by itself


async def carry_out(cluster: ChaosCluster, script: list[Fault]) -> None:
    """Returns when the last fault is over. Raises the first Violated."""

    async def in_turn(faults: list[Fault]) -> None:
        for fault in faults:
            await asyncio.sleep(fault.at_s - cluster.now())
            await (OF_SYNCER if fault.target == SYNCER else OF_LEARNER)[fault.kind](cluster, fault)

    queues: dict[tuple[str, bool], list[Fault]] = {}
    for fault in script:
        queues.setdefault((fault.target, fault.kind in NETWORK_FAULTS), []).append(fault)
    tasks = [asyncio.create_task(in_turn(queue)) for queue in queues.values()]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextmanager
def logged(cluster: ChaosCluster, kind: str, target: str, shard: int = 0) -> Iterator[None]:
    """Prints and records a fault that lasts as long as the block."""
    cluster.look()
    if target == SYNCER:
        pid, phase = (
            cluster.shards[shard].process.pid,
            next(iter(cluster.shards[shard].log.open_rounds.values()), "idle"),
        )
    else:
        pid = cluster.learners[target].pid
        phase = "merged" if cluster.merges(pid) else "joined" if cluster.joins(pid) else "starting"
    hit = Hit(kind, target, pid, phase, round(cluster.now(), 3), 0.0)
    if target == SYNCER and len(cluster.shards) > 1:
        hit.shard, target = shard, f"shard {shard}"
    cluster.record.hits.append(hit)
    what = f"kill {len(cluster.record.kills)}" if kind == "kill" else kind
    print(f"{hit.at_s:7.1f} s  {what:<11} {target:<10} pid {pid:<8} {phase}", flush=True)
    try:
        yield
    finally:
        hit.until_s = round(cluster.now(), 3)


async def train_on(cluster: ChaosCluster, names: Iterable[str], fault: Fault) -> None:
    """Lets a fault last its time, and then until these learners, if they are training, have made further steps."""
    await asyncio.sleep(fault.lasts_s)
    cluster.look()
    incarnations = [cluster.learners[name] for name in names]
    goals = [(incarnation, incarnation.steps + REPORT_EVERY) for incarnation in incarnations if incarnation.steps]
    await cluster.until(
        lambda: all(incarnation.steps >= goal or incarnation.status is not None for incarnation, goal in goals),
        f"learners to train on during the {fault.kind} of {fault.target}",
        "nobody_waits",
    )


async def kill_learner(cluster: ChaosCluster, fault: Fault) -> None:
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


async def stop_learner(cluster: ChaosCluster, fault: Fault) -> None:
    with logged(cluster, "stop", fault.target):
        cluster.learners[fault.target].send(signal.SIGSTOP)
        await asyncio.sleep(fault.lasts_s)
        cluster.learners[fault.target].send(signal.SIGCONT)


async def poison(cluster: ChaosCluster, fault: Fault) -> None:
    await cluster.merged(fault.target)
    incarnation = cluster.learners[fault.target]
    with logged(cluster, "nan", fault.target):
        before = cluster.refusals(incarnation.pid, "nonfinite")
        incarnation.send(SPOILERS["nan"])
        await cluster.until(
            lambda: cluster.refusals(incarnation.pid, "nonfinite") > before,
            f"the NaN of {fault.target} to be refused",
            "quarantine",
        )
        await cluster.merged(fault.target, more=2)  # one may have been sent before the NaN


async def spoil(cluster: ChaosCluster, fault: Fault) -> None:
    """Spoils a learner's update, and expects a refusal.

    Outliers are found by comparison, so the syncer must have seen other learners since it started.
    """
    async with cluster.syncer_stays_up:
        await cluster.until(
            lambda: sum(len(shard.log.compared) for shard in cluster.shards) == job.FRAGMENTS, "rounds of two learners"
        )
        await cluster.merged(fault.target, more=job.FRAGMENTS)
        incarnation = cluster.learners[fault.target]
        with logged(cluster, fault.kind, fault.target):
            before = cluster.refusals(incarnation.pid, "outlier", "norm")
            for _ in range(SPOIL_ATTEMPTS):
                incarnation.send(SPOILERS[fault.kind])
                await cluster.merged(fault.target, more=4 * job.FRAGMENTS)
                if cluster.refusals(incarnation.pid, "outlier", "norm") > before:
                    return
            raise Violated("quarantine", f"the {fault.kind} of {fault.target} was not refused")


async def degrade_link(cluster: ChaosCluster, fault: Fault) -> None:
    with logged(cluster, fault.kind, fault.target):
        cluster.network.shape(fault.target, **({"loss": LOSS} if fault.kind == "loss" else {"delay_ms": DELAY_MS}))
        await asyncio.sleep(fault.lasts_s)
        cluster.network.shape(fault.target)


async def partition(cluster: ChaosCluster, fault: Fault) -> None:
    with logged(cluster, "partition", fault.target):
        cluster.network.links[fault.target].unplug()
        await train_on(cluster, [fault.target], fault)
        cluster.network.links[fault.target].plug()


async def silence_connection(cluster: ChaosCluster, fault: Fault) -> None:
    """Silences a bulk connection.

    Nothing ends this fault: the learner has to connect again. Its kills wait until it has.
    """
    pid = cluster.learners[fault.target].pid
    while True:
        await cluster.merged(fault.target, more=1)
        before = cluster.joins(pid)
        if cluster.network.silence_bulk(fault.target, up=fault.kind == "silent_up"):
            break
    with logged(cluster, fault.kind, fault.target):
        await cluster.until(lambda: cluster.joins(pid) > before, f"{fault.target} to replace a silent connection")
        await cluster.merged(fault.target, more=job.FRAGMENTS)


async def stop_syncer(cluster: ChaosCluster, fault: Fault) -> None:
    with logged(cluster, "stop", SYNCER, fault.shard):
        cluster.shards[fault.shard].process.pause()
        await train_on(cluster, cluster.learners, fault)
        cluster.shards[fault.shard].process.resume()


@asynccontextmanager
async def killed_in_a_round(cluster: ChaosCluster, fault: Fault) -> AsyncIterator[None]:
    """Kills a shard while a round is open. The block begins once the learners have trained on without the shard."""
    shard = cluster.shards[fault.shard]

    def caught() -> bool:
        """Pauses the shard if a round is open. Rounds take milliseconds, so only a stopped one's log proves that."""
        if shard.log.open_rounds:
            shard.process.pause()
            shard.log.read()
            if shard.log.open_rounds:
                return True
            shard.process.resume()
        return False

    await cluster.until(caught, "the syncer to open a round")
    with logged(cluster, "kill", SYNCER, fault.shard):
        cluster.kill_syncer(shard)
        await train_on(cluster, cluster.learners, fault)
        yield


async def others_merge_on(cluster: ChaosCluster) -> None:
    """Waits until every shard that is up has ended a round.

    A new learner needs all shards to join, so that cannot be expected once nobody trains any more.
    """
    before = [(shard.log, shard.log.published) for shard in cluster.shards if shard.up]
    await cluster.until(
        lambda: (
            all(log.published > count for log, count in before)
            or not any(incarnation.steps and incarnation.status is None for incarnation in cluster.learners.values())
        ),
        "the other shards to merge while one is dead",
    )


@asynccontextmanager
async def disk_full(cluster: ChaosCluster, fault: Fault) -> AsyncIterator[None]:
    """Keeps all shards from storing a version. The block begins once the one that is hit has complained."""

    async def keep_full() -> None:
        while True:
            cluster.disk.fill()
            await asyncio.sleep(POLL_S)

    await cluster.next_round()
    with logged(cluster, "full_disk", SYNCER, fault.shard):
        filling = asyncio.create_task(keep_full())
        try:
            shard = cluster.shards[fault.shard]
            await cluster.until(lambda: cannot_store(shard), "the syncer to say that the disk is full")
            yield
        finally:
            filling.cancel()
            cluster.disk.free()
    await cluster.until(
        lambda: not any(shard.up and cannot_store(shard) for shard in cluster.shards),
        "the syncer to store versions again",
    )


def cannot_store(shard: ChaosShard) -> bool:
    """Returns whether the shard's last message about its storage reports a failure."""
    said = [line for line in shard.process.stderr_lines if line.endswith(("[storage-failed]", "[storage-recovered]"))]
    return bool(said) and said[-1].endswith("[storage-failed]")


async def fill_disk(cluster: ChaosCluster, fault: Fault) -> None:
    async with disk_full(cluster, fault):
        await train_on(cluster, cluster.learners, fault)


async def kill_syncer(cluster: ChaosCluster, fault: Fault) -> None:
    async with cluster.syncer_stays_up, killed_in_a_round(cluster, fault):
        await others_merge_on(cluster)
    cluster.start_syncer(cluster.shards[fault.shard])


async def kill_on_full_disk(cluster: ChaosCluster, fault: Fault) -> None:
    async with cluster.syncer_stays_up, disk_full(cluster, fault), killed_in_a_round(cluster, fault):
        pass
    cluster.start_syncer(cluster.shards[fault.shard])


OF_LEARNER = {
    "kill": kill_learner,
    "stop": stop_learner,
    "nan": poison,
    "loss": degrade_link,
    "delay": degrade_link,
    "partition": partition,
    **dict.fromkeys(FINITE_FAULTS, spoil),
    **dict.fromkeys(SILENCES, silence_connection),
}
OF_SYNCER = {"kill": kill_syncer, "kill_on_full_disk": kill_on_full_disk, "stop": stop_syncer, "full_disk": fill_disk}
