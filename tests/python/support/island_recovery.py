"""What the ranks of islands run in the tests of recovery and snapshots."""

from __future__ import annotations

import itertools
import os
import signal
import time
import zlib
from contextlib import suppress
from typing import Any

import torch
from island_task import Here, backward, batch, full, make_model, program, say, shard, wrap
from recovering import Position

import diloco
from diloco._base.launch import update_launch
from diloco._checkpoint.store import Writer
from diloco._learner.recovery import donor


@program
def writing_slowly(syncer: str, out: str, write_s: float) -> None:
    """Rank 0 needs so long for its exit checkpoint, and the script then has one more collective."""
    update_launch(run_dir=out)
    model = shard(make_model("ddp"), "ddp")
    opt = wrap(model, "ddp", "adamw", syncer)
    opt.recover()
    for step in range(3):
        backward(model, step, "ddp")
        opt.step()
    if Here.rank == 0:
        commit = Writer.commit
        Writer.commit = lambda *given: time.sleep(write_s) or commit(*given)
    opt.close(finish=True)
    backward(model, 0, "ddp")
    say("done")


@program
def evaluating_first(syncer: str) -> None:
    """Under a launcher the wrapper joins only when it is needed, which here is after a forward pass."""
    update_launch(is_launched=True)
    model = shard(make_model("fsdp"), "fsdp")
    opt = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, syncer)
    with torch.no_grad():
        model(batch(0)[0])
    opt.recover()
    backward(model, 0, "fsdp")
    opt.step()
    say("done", steps=opt.stats()["steps"])


@program
def recovering(
    how: str,
    syncer: str,
    steps: int = 0,
    snapshot: str | None = None,
    dies_after: int = 0,
    out: str = "",
    fails: int | None = None,
    loses_data: int | None = None,
    **options: Any,
) -> None:
    """Recovers, trains so many steps, then steps without gradients, which leaves the state as it is, until it is
    drained. `dies_after`: objects that it gives before SIGKILL. The rank `fails` raises after the training.
    With `loses_data` all ranks close then, and that one cannot tell its position."""
    if out:
        update_launch(run_dir=out)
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
    objects, pack = itertools.count(), donor.pack
    if dies_after:
        donor.pack = lambda *what: pack(*what) if next(objects) < dies_after else os.kill(os.getpid(), signal.SIGKILL)
    try:
        for step in itertools.count():
            if step < steps:
                backward(model, data.take(), how)
            if step == steps:
                say("trained", **state())
                if Here.rank == loses_data:
                    data.state_dict = lambda: 1 / 0
                if loses_data is not None:
                    opt.close(finish=True)
                    return say("closed")
                if Here.rank == fails:
                    with suppress(ZeroDivisionError), opt:
                        raise ZeroDivisionError
                    say("failed")
                    signal.pause()
                elif fails is not None:
                    backward(model, data.take(), how)
            opt.step()
            opt.zero_grad()
            time.sleep(0.01)  # the pace of a step
    except diloco.Drained:
        say("done", steps=step)
