"""One learner process of a heat. It reports its stages and steps on stdout, and waits on stdin after each stage."""

from __future__ import annotations

import importlib
import json
import sys
import time
from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.peers.race.contestants import KINDS, Slot
from benchmarks.peers.race.inner import WORKLOAD, Inner
from benchmarks.peers.race.pace import Pace
from benchmarks.peers.race.rules import CONSTANT, VICTIM, Adam, Heat, Torchft


def say(event: str, **values: object) -> None:
    print(json.dumps({"event": event, "t": time.monotonic(), **values}), flush=True)


def reach(stage: str) -> None:
    say(stage)
    sys.stdin.readline()


def train(heat: Heat, slot: Slot, directory: Path) -> None:
    """Whatever follows a step here is part of the next step's padding, so it costs the contestant no time."""
    torch.set_num_threads(1)
    kind, checkpoint = KINDS[heat.contestant], directory / f"checkpoint-{slot.rank}.pt"
    importlib.import_module(kind.LIBRARY)
    tokenized = replace(WORKLOAD, rows=lambda _: torch.load(directory / "rows.pt"))
    inner = Inner(slot.rank, heat.lr, heat.seed, tokenized, Adam.decaying(heat.steps) if heat.decays else CONSTANT)
    pace = Pace(heat.step_s * heat.slowdown(slot.rank))
    reach("loaded")
    if slot.restarted:
        inner_state, outer_state, pace = torch.load(checkpoint, weights_only=False)
        inner.load_state_dict(inner_state)
        contestant = kind(heat, slot, inner, pace)
        contestant.load_state_dict(outer_state)
    else:
        contestant = kind(heat, slot, inner, pace)
        reach("built")
        contestant.connect()
        reach("connected")
    say("started")
    pace.start()
    returning = slot.restarted
    for step in range(inner.steps + 1, heat.steps + 1):
        contestant.step()
        if step == heat.steps and heat.is_whole:
            contestant.finish()
        if slot.rank == 0 and step % heat.save_every == 0:
            torch.save((time.monotonic(), contestant.global_weights()), directory / f"weights-{step}.pt")
        if step == heat.kill_step:
            torch.save((inner.state_dict(), contestant.state_dict(), pace), checkpoint)
        say("step", step=step, pace=pace.summary())
        if step == heat.kill_step and slot.rank == VICTIM:
            reach("ready for the kill")
        if returning and contestant.merged():
            returning = False
            say("merged")
    reach("trained")


def main() -> None:
    heat, slot = json.loads(sys.argv[1]), json.loads(sys.argv[2])
    train(Heat(**heat | {"torchft": heat["torchft"] and Torchft(**heat["torchft"])}), Slot(**slot), Path(sys.argv[3]))


if __name__ == "__main__":
    main()
