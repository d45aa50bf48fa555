"""A script for `diloco launch` that calls recover(). Each rank notes in `seen/` what it has at its start and its end.

A step of one rank is one sample and one token. Arguments: `fsdp` shards the model, `sgd` changes the optimizer, `slow`
lowers the learning rate, `plain` leaves recover() out, and a share such as `1/2` keeps the data of two sites apart.
"""

import os
import sys
import time
from pathlib import Path

import torch
from torch import distributed

import diloco

model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 2))
if os.environ["WORLD_SIZE"] != "1":
    distributed.init_process_group("gloo")
    if "fsdp" in sys.argv:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
kind = torch.optim.SGD if "sgd" in sys.argv else torch.optim.AdamW
optimizer = diloco.DiLoCoOptimizer(kind(model.parameters(), lr=0.001 if "slow" in sys.argv else 0.01), model)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9999)
named = next((word for word in sys.argv[1:] if "/" in word), os.environ.get("DILOCO_SHARE", "0/1"))
fixed = tuple(map(int, named.split("/")))  # At a site, share() would lease.
own, counted = (diloco.data.ShareLoader(range(10**5), fixed, shuffle=False) for _ in range(2))
step = 0 if "plain" in sys.argv else optimizer.recover(shared={"scheduler": scheduler}, own={"data": own}).step
counted.resume(optimizer)


def note(when: str) -> None:
    state = optimizer.state.get(next(model.parameters()), {})
    seen = {key: getattr(value, "to_local", value.clone)() for key, value in state.items()}
    seen |= {"loop": step, "schedule": scheduler.last_epoch}
    seen |= {"own": own.state_dict()["position"], "counted": counted.state_dict()["position"]}
    file = Path("seen", f"{when}-{diloco.data.share()[0]}-{os.environ['RANK']}")
    file.parent.mkdir(exist_ok=True)
    draft = f"{file}.{os.getpid()}.draft"  # Learners of two sites have the same share, and may write at once.
    torch.save(seen, draft)
    os.replace(draft, file)


note("start")
while Path("hold").exists():
    time.sleep(0.02)
try:
    for _ in own:
        if optimizer.finished:
            break
        optimizer.zero_grad()
        (model(torch.randn(16, 4)) - torch.randn(16, 2)).square().mean().backward()
        optimizer.add_tokens(1)
        step += 1
        optimizer.step()
        scheduler.step()
        time.sleep(0.01)
finally:
    note("end")
