"""The script of an island's ranks. Rank 1 can raise an error once, between a forward and a backward pass."""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import diloco
from benchmarks.gpu.journal import read_order
from benchmarks.gpu.llama import Batches, Llama, device_type, warm_up_and_decay
from benchmarks.gpu.pace import Pace


def parallelised(model: Llama, kind: str) -> nn.Module:
    if kind != "fsdp2":
        return nn.parallel.DistributedDataParallel(model)
    mesh = init_device_mesh(device_type(), (distributed.get_world_size(),))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    return model


def main() -> None:
    job, journal, order = read_order()
    if on_gpu := torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    distributed.init_process_group("nccl" if on_gpu else "gloo")
    rank, batches = distributed.get_rank(), Batches(Path(order["text"]), job)
    model = parallelised(Llama(job).to(device_type()), order["kind"])
    torch.manual_seed(rank)
    adamw = torch.optim.AdamW(model.parameters(), lr=2e-3, betas=(0.9, 0.95), fused=True)
    optimizer = diloco.DiLoCoOptimizer(adamw, model, split_replicas=order["kind"] == "split_replicas")
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warm_up_and_decay(step, job.steps))
    has_failed = any(note["learner"] == os.environ["DILOCO_LEARNER_DIR"] for note in journal.notes("error"))
    pace, inherited = Pace(order["step_s"]), 0
    for own_step, _ in enumerate(optimizer.steps(job.steps)):
        if own_step == 0:  # Later steps read nothing from the GPU, so the host runs ahead of it as usual.
            inherited = min((int(state["step"]) for state in adamw.state.values()), default=0)
        loss = model(batches.draw())
        if rank == 1 and own_step == order["error_at"] and not has_failed:
            journal.note("error")
            raise RuntimeError("the benchmark's planned error")
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        if rank == 1:
            journal.note("step", own_step=own_step, adam_steps=inherited + own_step, backend=distributed.get_backend())
        pace.wait()
    distributed.destroy_process_group()
