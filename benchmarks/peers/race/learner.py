"""One learner process of a heat. It reports each stage on stdout and waits for a line on stdin before the next."""

from __future__ import annotations

import json
import sys
import time
from contextlib import ExitStack

import torch

from benchmarks.peers.race.contestants import KINDS, Seat
from benchmarks.peers.race.inner import Inner, Weights
from benchmarks.peers.race.pace import Pace
from benchmarks.peers.race.rules import Heat, Torchft


def reach(stage: str, **values: object) -> None:
    print(json.dumps({"event": stage, **values}), flush=True)
    sys.stdin.readline()


def train(heat: Heat, seat: Seat, weights_file: str) -> None:
    torch.set_num_threads(1)
    inner, pace = Inner(seat.rank, heat.lr), Pace(heat.step_s * heat.slowdown(seat.rank))
    saved: list[tuple[float, int, Weights]] = []
    reach("loaded")
    with ExitStack() as stack:
        contestant = KINDS[heat.contestant](heat, seat, inner, pace, stack)
        reach("connected")
        began = time.monotonic()
        pace.start()
        for step in range(1, heat.steps_of(seat.rank) + 1):
            contestant.step()
            if seat.rank == 0 and step % heat.save_every == 0:  # The copy is part of the next step's padding.
                weights = {name: tensor.clone() for name, tensor in contestant.global_weights().items()}
                saved.append((time.monotonic() - began, step, weights))
        reach("trained", pace=pace.summary())
        if seat.rank == 0:
            torch.save(saved, weights_file)
        reach("saved")


def main() -> None:
    heat, seat = json.loads(sys.argv[1]), json.loads(sys.argv[2])
    train(Heat(**heat | {"torchft": heat["torchft"] and Torchft(**heat["torchft"])}), Seat(**seat), sys.argv[3])


if __name__ == "__main__":
    main()
