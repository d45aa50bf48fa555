"""Runs one heat in real processes, until the weights that it saves reach the target."""

from __future__ import annotations

import json
import math
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path

import torch

from benchmarks.peers.race.contestants import KINDS, Slot
from benchmarks.peers.race.inner import WORKLOAD, held_out_loss
from benchmarks.peers.race.rules import (
    LEARNERS,
    MOST_LENGTHS,
    PRESET,
    ROOT,
    TORCHFT,
    TORCHFT_HEARTBEAT_TIMEOUT_S,
    VICTIM,
    Heat,
    Record,
)
from benchmarks.peers.race.star import Star
from diloco._lab.testing import Process, ProcessError, SyncerProcess

PORT = 29400  # Every heat has hosts of its own, so the port is free.
LONGEST_S = 1200.0  # of a wait for many steps
# One thread evaluates for all heats. It gives up the raised priority of `make race`, so the learners go first.
EVALUATOR = ThreadPoolExecutor(1, initializer=lambda: os.nice(max(0, -os.nice(0))))


def pass_on_priority(process: Process) -> None:
    """A child has a session of its own, and with autogroups Linux weighs sessions by a separate nice value."""
    with suppress(OSError):
        Path(f"/proc/{process.pid}/autogroup").write_text(str(os.nice(0)))


def start_servers(heat: Heat, star: Star, stack: ExitStack) -> list[Process]:
    """Starts a shard of the syncer behind each learner's link, or the lighthouse, which gets no weights, on the hub."""
    servers: list[Process] = []
    for index, host in enumerate(star.hosts if heat.contestant == "ours" else ()):
        options = ["--shard", f"{index}/{heat.learners}"]
        shard = SyncerProcess(bind=f"0.0.0.0:{PORT}", insecure=True, place=host, options=options, preset=PRESET)
        servers.append(stack.enter_context(shard))
    if heat.contestant == "torchft":
        options = ["--bind", f"0.0.0.0:{PORT}", "--min_replicas", str(heat.fewest_learners), "--quorum_tick_ms", "10"]
        if heat.kill_step:
            options += ["--heartbeat_timeout_ms", str(1000 * TORCHFT_HEARTBEAT_TIMEOUT_S)]
        lighthouse = Process([str(TORCHFT / "torchft_lighthouse"), *options], name="lighthouse", place=star.hub)
        servers.append(stack.enter_context(lighthouse))
    for server in servers:
        pass_on_priority(server)
    return servers


def start_learner(heat: Heat, rank: int, star: Star, directory: Path, restarted: bool = False) -> Process:
    rendezvous = directory / ("second-rendezvous" if restarted else "rendezvous")
    servers = {"ours": star.addresses, "torchft": [star.gateways[rank]]}.get(heat.contestant, ())
    meeting = ",".join(f"{address}:{PORT}" for address in servers) or rendezvous.as_uri()
    python = str(TORCHFT / "python") if heat.contestant == "torchft" else sys.executable
    arguments = [json.dumps(asdict(one)) for one in (heat, Slot(rank, star.addresses[rank], meeting, restarted))]
    return Process(
        [python, "-m", "benchmarks.peers.race.learner", *arguments, str(directory)],
        name=f"{heat.contestant} learner {rank}",
        env={"GLOO_SOCKET_IFNAME": star.devices[rank]},
        cwd=ROOT,
        place=star.hosts[rank],
    )


def advance(learners: list[Process], stage: str) -> None:
    """Lets all learners continue once each has reached this stage."""
    for learner in learners:
        learner.wait_for(stage)
    for learner in learners:
        learner.tell("continue")


def round_counts(events: list[Record], learners: int = LEARNERS) -> dict[str, int]:
    members = [len(event["members"]) for event in events if event["event"] == "merge"]
    return {"merged": len(members), "complete": members.count(learners)}


def steps_of(learner: Process) -> list[Record]:
    return [event for event in learner.events if event["event"] == "step"]


def wait_for_step(learner: Process, step: int) -> None:
    learner.wait_for("step", lambda event: event["step"] >= step, timeout_s=LONGEST_S)


def restarted_ranks(heat: Heat) -> list[int]:
    """A process group ends with any of its ranks, so all of them start again, as they do under torchrun."""
    if not heat.kill_step:
        return []
    return [VICTIM] if KINDS[heat.contestant].SURVIVES else list(range(LEARNERS))


def kill_and_restart(heat: Heat, learners: list[Process], spares: dict[int, Process]) -> Record:
    """Puts the spares in the place of their ranks in `learners`, and returns once the victim is merged again."""
    first = learners[0]
    for rank in spares:
        wait_for_step(learners[rank], heat.kill_step)
    killed = time.monotonic()
    for rank, spare in spares.items():
        learners[rank].kill()
        learners[rank] = spare
    time.sleep(max(0.0, killed + heat.down_s - time.monotonic()))
    advance(list(spares.values()), "loaded")
    merged = learners[VICTIM].wait_for("merged")["t"]
    learners[0].wait_for("step", lambda event: event["t"] > merged)
    ends = sorted(event["t"] for life in {first, learners[0]} for event in steps_of(life))
    longest = max(later - earlier for earlier, later in pairwise(ends) if later > killed)
    return {"restarted": len(spares), "longest_step_s": longest, "merged_after_s": merged - killed}


def follow(heat: Heat, learner: Process, directory: Path, target: float, began: float) -> list[list[float]]:
    """Evaluates the weights that learner 0 saves, up to the first ones that reach the target."""
    curve = []
    for step in range(heat.save_every, heat.steps + 1, heat.save_every):
        wait_for_step(learner, step)
        saved, weights = torch.load(directory / f"weights-{step}.pt")
        curve.append([round(saved - began, 3), round(EVALUATOR.submit(held_out_loss, weights).result(), 4), step])
        if curve[-1][1] <= target:
            break
    return curve


def run(heat: Heat, target: float = -math.inf) -> Record:
    """Returns the heat's settings, each learner's pace, the traffic, and the curve as (seconds, loss, step)."""
    record: Record = {"heat": asdict(heat)}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="diloco-race-")))
        training, _ = EVALUATOR.map(WORKLOAD.rows, (False, True))  # Both texts are tokenized before the clock starts.
        torch.save(training, directory / "rows.pt")
        star = Star(heat.learners, heat.rate_mbit, stack)
        launched = time.monotonic()
        servers = start_servers(heat, star, stack)
        learners = [stack.enter_context(start_learner(heat, rank, star, directory)) for rank in range(heat.learners)]
        # The spares load now, because importing torch during the heat would make the steps of the others late.
        spares = {
            rank: stack.enter_context(start_learner(heat, rank, star, directory, restarted=True))
            for rank in restarted_ranks(heat)
        }
        for process in (*learners, *spares.values()):
            process.wait_for("loaded", timeout_s=LONGEST_S)
            pass_on_priority(process)
        for stage in ("loaded", "built", "connected"):
            advance(learners, stage)
        began = launched if heat.is_whole else learners[0].wait_for("started")["t"]
        if spares:
            record["kill"] = kill_and_restart(heat, learners, spares)
        record["curve"] = follow(heat, learners[0], directory, target, began)
        if ended := [learner.name for learner in learners if not learner.running]:
            raise ProcessError(f"{', '.join(ended)} ended during the heat")
        for learner in learners:
            learner.wait_for("step")
        record["pace"] = [steps_of(learner)[-1]["pace"] for learner in learners]
        record["traffic"] = star.traffic()
        if heat.contestant == "ours":
            record["rounds"] = round_counts([event for shard in servers for event in shard.events], heat.learners)
    return record


def run_lengths(heat: Heat, target: float) -> Record:
    """Makes whole runs with a decaying rate, until two neighbouring lengths end on either side of the target.

    The curve has the end of each run. The paces are those of all runs, and begin with the one whose traffic is given.
    """
    runs: dict[int, Record] = {}
    steps = heat.steps
    while steps not in runs and 0 < steps <= MOST_LENGTHS * heat.length_steps:
        runs[steps] = run(replace(heat, steps=steps, save_every=steps))
        ((_, loss, _),) = runs[steps]["curve"]
        steps += -heat.length_steps if loss <= target else heat.length_steps
    return runs[heat.steps] | {
        "heat": asdict(heat),
        "curve": [runs[length]["curve"][0] for length in sorted(runs)],
        "pace": [pace for one in runs.values() for pace in one["pace"]],
    }
