"""What the ranks of islands run in the tests of sharded optimizer state and of the global weights."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import time
import zlib
from typing import Any

import odd_optimizers as odd
import torch
import torch.distributed as dist
from island_task import Here, backward, batch, full, held, make_model, program, same, say, shard, wrap
from torch.distributed.optim import ZeroRedundancyOptimizer
from toys import small_model

import diloco
from diloco._model.dtensor import local


class PerRank(torch.optim.AdamW):
    def step(self) -> None:
        super().step()
        for state in self.state.values():
            state["local"] = torch.full((2,), 100.0 * Here.rank)


@program
def sharded_state(
    kind: str, syncer: str, steps: int = 0, snapshot: str | None = None, leaves: bool = False, **options: Any
) -> None:
    """Recovers, trains so many steps, then steps without gradients, which leaves the state as it is."""
    how = "ddp" if Here.ranks > 1 else "alone"
    model = shard(make_model(), how)
    if kind == "zero":
        inner: Any = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, parameters_as_bucket_view=True)
    else:
        inner = (PerRank if kind == "per rank" else torch.optim.AdamW)(model.parameters())

    def moments() -> dict[int, int]:
        state = getattr(inner, "optim", inner).state
        return {
            index: zlib.crc32(b"".join(value.numpy().tobytes() for _, value in sorted(state[p].items())))
            for index, p in enumerate(model.parameters())
            if state.get(p)
        }

    with odd.wrap(inner, model, syncer, **options) as opt:
        say("recovered", source=opt.recover(snapshot=snapshot).source, moments=moments())
        for step in () if leaves else itertools.count():
            if step < steps:
                backward(model, step, how)
            if step == steps:
                say("trained", moments=moments())
            opt.step()
            opt.zero_grad()
            time.sleep(0.01)  # the pace of a step
    say("done")


@program
def zero_nan_and_resume(syncer: str, file: str) -> None:
    def start() -> tuple[Any, Any, Any]:
        model = small_model().bfloat16()
        inner = ZeroRedundancyOptimizer(model.parameters(), odd.InState, lr=0.05)
        return model, inner.optim, odd.wrap(inner, model, syncer, learner_id="a")

    model, own, opt = start()
    for step in range(15):
        odd.backward(model, step, float("nan") if step == 4 else 1.0)
        opt.step()
        if step == 13:
            adopted = all(torch.equal(state["wide"].bfloat16(), p) for p, state in own.state.items())
    opt.consolidate_state_dict()
    opt.close()
    if Here.rank == 0:
        torch.save(opt.state_dict(), file)
    dist.barrier()
    again, new, opt = start()
    with opt:
        opt.load_state_dict(torch.load(file, weights_only=True))
    states = [[v for p in one.param_groups[0]["params"] for v in one.state[p].values()] for one in (own, new)]
    finite = all(bool(p.isfinite().all()) for p in model.parameters())
    say("done", finite=finite, adopted=adopted, resumed=same(*states) and same(held(model), held(again)))


@program
def sharded_masters(syncer: str) -> None:
    def start() -> tuple[Any, Any]:
        model = shard(small_model().bfloat16(), "fsdp")
        return model, odd.wrap(odd.InState(model.parameters()), model, syncer, learner_id="a")

    def masters(model: Any, opt: Any) -> list[torch.Tensor]:
        return [local(opt.master(parameter)) for parameter in model.parameters()]

    model, opt = start()
    with opt:
        odd.train(model, opt, 4)
        adopted = same([master.bfloat16() for master in masters(model, opt)], held(model))
        odd.train(model, opt, 1)
    again, new = start()
    with new:
        new.load_state_dict(opt.state_dict())
    say("done", adopted=adopted, resumed=same(masters(again, new), masters(model, opt)))


@program
def shows_and_finishes(how: str, syncer: str, last: str = "") -> None:
    """`last`: what rank 1 does instead of finishing with the others."""
    model = shard(make_model(how), how)
    opt = wrap(model, how, "adamw", syncer)

    def anchors() -> list[torch.Tensor]:
        return [local(values) for values in opt.learner.anchor_state_dict(aliases=False).values()]

    def output(module: torch.nn.Module) -> torch.Tensor:
        with torch.no_grad():
            return module(batch(0)[0])

    for step in range(8):
        backward(model, step, how)
        opt.step()
        opt.zero_grad()
    before, computed, whole = held(model), output(model), make_model(how)
    whole.load_state_dict(opt.learner.anchor_state_dict(full=True))
    with opt.global_weights():
        shown = same(held(model), anchors()) and torch.equal(output(model), output(whole))
    restored = same(held(model), before) and torch.equal(output(model), computed) and not same(before, anchors())
    if Here.rank == 1 and last == "dies":
        os._exit(0)
    if Here.rank == 1 and last == "swaps":
        local(next(model.parameters())).data.zero_()
    opt.close(1.0 if last else 20.0, finish=True)
    sums = (
        None if last else {name.removeprefix("module."): full(p).sum().item() for name, p in model.named_parameters()}
    )
    say("done", shown=shown, restored=restored, is_global=same(held(model), anchors()), sums=sums)


@program
def sigterm_between_steps(syncer: str, moment: str) -> None:
    diloco.leave_on_sigterm(0.4 if moment == "swapped" else 20.0)
    model = small_model()
    opt = odd.wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, syncer)
    odd.train(model, opt, 3)
    trained = odd.values(model)
    with opt.global_weights() if moment == "block" else contextlib.nullcontext():
        model.load_state_dict(small_model(1).state_dict())
        signal.raise_signal(signal.SIGTERM)
        while moment == "swapped":
            signal.pause()
    model.load_state_dict(trained)
    odd.train(model, opt, 5, first=3)
