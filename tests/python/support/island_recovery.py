"""What the ranks of islands run in the tests of recovery and snapshots."""

from __future__ import annotations

import itertools
import os
import signal
import time
import zlib
from typing import Any

from island_task import Here, backward, full, make_model, program, say, shard, wrap
from recovering import Position

import diloco
from diloco._learner.recovery import giver


@program
def recovering(
    how: str, syncer: str, steps: int = 0, snapshot: str | None = None, dies_after: int = 0, **options: Any
) -> None:
    """Recovers, trains so many steps, then steps without gradients, which leaves the state as it is, until it is
    drained. `dies_after`: parcels that it gives before SIGKILL."""
    model = shard(make_model(how), how)
    opt = wrap(model, how, "adamw", syncer, **options)
    data = Position(100 * Here.rank)

    def state() -> dict[str, Any]:
        moments = [
            zlib.crc32(b"".join(full(value).numpy().tobytes() for value in opt.state.get(p, {}).values()))
            for p in model.parameters()
        ]
        return {"moments": moments, "at": data.at, "weights": [full(p).sum().item() for p in model.parameters()]}

    say("recovered", **opt.recover(own={"data": data}, snapshot=snapshot)._asdict(), **state())
    parcels, pack = itertools.count(), giver.pack
    if dies_after:
        giver.pack = lambda *what: pack(*what) if next(parcels) < dies_after else os.kill(os.getpid(), signal.SIGKILL)
    try:
        for step in itertools.count():
            if step < steps:
                backward(model, data.take(), how)
            if step == steps:
                say("trained", **state())
            opt.step()
            opt.zero_grad()
            time.sleep(0.01)  # the pace of a step
    except diloco.Drained:
        say("done", steps=step)
