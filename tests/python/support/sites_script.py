"""What the sites of sites_world.py train: the tiny language model of `diloco chaos`, under FSDP2 in an island.

Each rank appends what it does to notes.jsonl, and the test steers it through files in orders/.
"""

import json
import os
import time
from itertools import chain, repeat
from pathlib import Path

import torch
from torch import distributed

import diloco
from diloco._tools.chaos import job
from diloco._tools.workload.model import ByteModel, loss_of

NAME, RANK, ISLAND = os.environ["DILOCO_LEARNER_ID"], int(os.environ["RANK"]), os.environ["WORLD_SIZE"] != "1"
PAUSE_S = 0.05  # It leaves the cores to the launchers.


def note(event: str) -> None:
    with open("notes.jsonl", "a") as notes:
        notes.write(json.dumps({"event": event, "learner": NAME, "rank": RANK, "pid": os.getpid()}) + "\n")


def note_batch(samples: list[int]) -> None:
    stats = optimizer.stats()
    row = {"life": stats["incarnation"], "step": stats["steps"], "timeline": os.environ["DILOCO_RUN_ID"]}
    merges = stats["contributions_merged"] if RANK == 0 and stats["state"] == "training" else None
    with open("batches.jsonl", "a") as batches:
        batches.write(json.dumps(row | {"event": "batch", "merges": merges, "samples": samples}) + "\n")


def order(name: str) -> int:
    try:
        return int(Path("orders", name).read_text())
    except FileNotFoundError:
        return 0


def fail_if_ordered() -> None:
    if order(f"fail-{os.getpid()}") or order("mistake"):
        note("fails")
        raise RuntimeError("the test has ordered this error")


model = ByteModel(width=8, blocks=1, heads=1) if order("mistake") else job.make_model(0)
if ISLAND:
    from torch.distributed.fsdp import fully_shard

    distributed.init_process_group("gloo")
    fully_shard(model)
text = torch.frombuffer(bytearray(Path(os.__file__).read_bytes()), dtype=torch.uint8).long()
rows = text.unfold(0, job.CONTEXT + 1, 1)
loader = diloco.data.ShareLoader(range(10**8), diloco.data.share(), batch_size=8, shuffle=False)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=job.LEARNING_RATE), model)
optimizer.recover(data=loader)

for step, samples in enumerate(chain.from_iterable(repeat(loader))):
    fail_if_ordered()
    if optimizer.finished or order(f"finish-{os.getpid()}"):
        break
    if step == 0:
        note("trains")
    note_batch(samples.tolist())
    batch = rows[samples * 7919 % len(rows)]
    optimizer.zero_grad()
    loss_of(model, batch[:, :-1], batch[:, 1:]).backward()
    optimizer.add_tokens(order("tokens") or len(batch) * job.CONTEXT)
    optimizer.step()
    time.sleep(PAUSE_S)

optimizer.close(finish=True)
note("finished")
for _ in range(10 * order("afterwork")):  # It is as idle as a script that waits for a service.
    time.sleep(0.1)
    fail_if_ordered()
note("done")
if ISLAND:
    distributed.destroy_process_group()
