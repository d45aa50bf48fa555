"""torchft's DiLoCo: a replica group of one process, Gloo between them; PEER_ADDRESS is its lighthouse."""

import os

import torch
from torchft.local_sgd import DiLoCo
from torchft_manager import manager_and_store
from training import ID, SYNC_EVERY, Steps, model_and_optimizer

steps = Steps()
os.environ |= {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": os.environ["PEER_PORT"]}
model, inner = model_and_optimizer()
outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
parts = {"model": model, "inner": inner, "outer": outer}
manager, store = manager_and_store(ID, os.environ["PEER_ADDRESS"], "127.0.0.1", parts, min_replica_size=1)
joint = 0
made = 0


def step() -> None:
    global joint, made
    before = manager.current_step()
    inner.step()
    made += 1
    if manager.current_step() > before and manager.num_participants() >= 2:
        joint += 1


with DiLoCo(manager, [model], inner, outer, sync_every=SYNC_EVERY, backup_device=torch.device("cpu")):
    while True:
        steps.one(model, step, lambda: joint)
