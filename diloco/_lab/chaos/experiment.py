"""Trains the job twice: under a script of faults, then undisturbed until as many tokens are merged."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, closing
from pathlib import Path

from diloco._base.display.command import ProgressLine
from diloco._lab.chaos import job
from diloco._lab.chaos.cluster import ChaosCluster
from diloco._lab.chaos.faults import carry_out
from diloco._lab.chaos.network import Network
from diloco._lab.chaos.record import ChaosRecord, Violated, Violation
from diloco._lab.chaos.script import Fault
from diloco._lab.testing import ForkServer, ProcessError

LAST_MERGES = 8 * job.FRAGMENTS  # of every learner, after the last fault


async def run_both(
    script: list[Fault],
    seed: int,
    speed_variance: float,
    namespaces: bool,
    folder: Path,
    shards: int,
    preset: str | None,
) -> tuple[ChaosRecord, ChaosRecord | None]:
    """Makes the disturbed run, and its reference unless the first broke.

    Raises ProcessError or HostError if they cannot be set up. No process is left, however it ends.
    """
    disturbed, reference = (
        ChaosRecord(folder / name, shards=shards, preset=preset) for name in ("disturbed", "reference")
    )
    with ExitStack() as stack:
        forks = stack.enter_context(ForkServer())
        network = Network(namespaces, stack)
        forks.wait_ready()  # The clock of a run does not count that.
        with closing(ChaosCluster(disturbed, forks, network, seed, speed_variance)) as first:
            await run(first, script, job.LEAST_TOKENS)
        if disturbed.violations:
            return disturbed, None
        print(f"the reference: {first.tokens:,.0f} tokens without faults", flush=True)
        with closing(ChaosCluster(reference, forks, network, seed, speed_variance)) as second:
            await run(second, [], first.tokens)
    return disturbed, reference


async def run(cluster: ChaosCluster, script: list[Fault], tokens: float) -> None:
    """Runs until the script is over, everybody is back, and `tokens` are merged.

    What ends it earlier is in the record.
    """
    record = cluster.record
    try:
        for name in job.LEARNERS:
            await cluster.start_learner(name)
        await cluster.next_round()
        await carry_out(cluster, script)
        await asyncio.gather(*(cluster.merged_everywhere(name, LAST_MERGES) for name in job.LEARNERS))
        await train_to(cluster, tokens)
        record.seconds = cluster.now()
        if record.shards > 1:
            await cluster.check_status()
        await cluster.finish()
    except Violated as error:
        record.violations.append(error.violation)
    except ProcessError as error:
        record.violations.append(Violation("no_crash", str(error)))
    record.seconds = record.seconds or cluster.now()


async def train_to(cluster: ChaosCluster, tokens: float) -> None:
    before = cluster.tokens
    progress = ProgressLine(tokens - before)
    while cluster.tokens < tokens:
        progress.at(cluster.tokens - before, f"{cluster.tokens / tokens:.0%} of the tokens")
        await cluster.next_round()
