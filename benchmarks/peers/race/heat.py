"""Runs one heat in real processes, and then evaluates the weights that it saved."""

from __future__ import annotations

import json
import os
import sys
import tempfile
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path

import torch

from benchmarks.peers.compare import ROOT, TORCHFT
from benchmarks.peers.race.contestants import Seat
from benchmarks.peers.race.inner import held_out_loss
from benchmarks.peers.race.rules import LEARNERS, PRESET, WIRE, Heat, Record
from benchmarks.peers.race.star import Star
from diloco.testing import Process, SyncerProcess

PORT = 29400  # Every heat has a hub of its own, so the port is free.
LONGEST_S = 3600.0


def pass_on_priority(process: Process) -> None:
    """A child has a session of its own, and with autogroups Linux weighs sessions by a separate nice value."""
    with suppress(OSError):
        Path(f"/proc/{process.pid}/autogroup").write_text(str(os.nice(0)))


def start_server(contestant: str, star: Star, stack: ExitStack) -> Process | None:
    """Starts the syncer or the lighthouse on the hub. DDP has no server."""
    if contestant == "ddp":
        return None
    if contestant == "ours":
        server = stack.enter_context(
            SyncerProcess(
                bind=f"0.0.0.0:{PORT}",
                insecure=True,
                place=star.hub,
                preset=PRESET,
                wire_dtype=WIRE,
                downlink_dtype=WIRE,
            )
        )
    else:
        options = ["--bind", f"0.0.0.0:{PORT}", "--min_replicas", str(LEARNERS), "--quorum_tick_ms", "10"]
        server = Process([str(TORCHFT / "torchft_lighthouse"), *options], name="lighthouse", place=star.hub)
        stack.enter_context(server)
    pass_on_priority(server)
    return server


def start_learner(heat: Heat, rank: int, star: Star, directory: Path) -> Process:
    meeting = (directory / "rendezvous").as_uri() if heat.contestant == "ddp" else f"{star.gateways[rank]}:{PORT}"
    python = str(TORCHFT / "python") if heat.contestant == "torchft" else sys.executable
    arguments = [json.dumps(asdict(one)) for one in (heat, Seat(rank, star.addresses[rank], meeting))]
    return Process(
        [python, "-m", "benchmarks.peers.race.learner", *arguments, str(directory / "weights.pt")],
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


def round_counts(events: list[Record]) -> dict[str, int]:
    members = [len(event["members"]) for event in events if event["event"] == "merge"]
    return {"merged": len(members), "complete": members.count(LEARNERS)}


def run(heat: Heat) -> Record:
    """Returns the heat's settings, each learner's pace, the traffic, and the curve as (seconds, loss, step)."""
    record: Record = {"heat": asdict(heat)}
    with tempfile.TemporaryDirectory(prefix="diloco-race-") as name:
        with ExitStack() as stack:
            star = Star(heat.rate_mbit, stack)
            server = start_server(heat.contestant, star, stack)
            learners = [stack.enter_context(start_learner(heat, rank, star, Path(name))) for rank in range(LEARNERS)]
            advance(learners, "loaded")
            for learner in learners:
                pass_on_priority(learner)
            advance(learners, "connected")
            record["pace"] = [learner.wait_for("trained", timeout_s=LONGEST_S)["pace"] for learner in learners]
            if isinstance(server, SyncerProcess):
                record["rounds"] = round_counts(server.events)
            record["traffic"] = star.traffic()
            advance(learners, "trained")
            learners[0].wait_for("saved")
        saved = torch.load(Path(name, "weights.pt"))
    record["curve"] = [[round(seconds, 3), round(held_out_loss(weights), 4), step] for seconds, step, weights in saved]
    return record
