"""What the ranks of islands run in the tests of leaving in order."""

from __future__ import annotations

import signal
from typing import Any

from island_task import Here, backward, make_model, program, say, shard, wrap
from torch.utils.data import DataLoader

import diloco


@program
def until_drained(how: str, syncer: str, workers: int = 0, **options: Any) -> None:
    diloco.leave_on_sigterm(20.0)
    model = shard(make_model(how), how)
    opt = wrap(model, how, "fused", syncer, **options)
    steps = DataLoader(range(10**9), batch_size=None, num_workers=workers)
    try:
        for step in steps:
            backward(model, step, how)
            opt.step()
            opt.zero_grad()
    except diloco.Drained:
        say("done")


@program
def sigterm_after_the_last_step(syncer: str, closes: bool, **options: Any) -> None:
    diloco.leave_on_sigterm(20.0, meet_s=600.0 if closes else 0.2)
    model = shard(make_model("ddp"), "ddp")
    with wrap(model, "ddp", "fused", syncer, **options) as opt:
        backward(model, 0, "ddp")
        opt.step()
        for _sender in ("the scheduler", "torchrun"):
            signal.raise_signal(signal.SIGTERM)
        while not closes:
            signal.pause()


@program
def sigterm_while_finishing(syncer: str, **options: Any) -> None:
    diloco.leave_on_sigterm(20.0)
    model = shard(make_model("fsdp"), "fsdp")
    opt = wrap(model, "fsdp", "fused", syncer, **options)
    backward(model, 0, "fsdp")
    opt.step()
    opt.learner._runtime.session.write_log = lambda: signal.raise_signal(signal.SIGTERM)  # called between the exchanges
    opt.close(20.0, finish=True)


@program
def rank_0_finishes_alone(syncer: str) -> None:
    model = shard(make_model("ddp"), "ddp")
    opt = wrap(model, "ddp", "fused", syncer)
    for step in range(3 if Here.rank == 0 else 4):
        backward(model, step, "ddp")
        opt.step()
    opt.close(0.2, finish=True)
    say("done", goodput=opt.stats()["goodput"])
