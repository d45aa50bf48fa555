"""An island makes one pass with a CountingModel. Its weights become NaN once, and later it is killed once."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from counting import CountingModel
from streams import Files
from torch import distributed

import diloco

SAMPLES = 800

distributed.init_process_group("gloo")
model = CountingModel(SAMPLES)
optimizer = diloco.DiLoCoOptimizer(
    torch.optim.SGD(model.parameters()), torch.nn.parallel.DistributedDataParallel(model)
)
loader = diloco.data.ShareLoader(Files([20] * 40), "lease" if "lease" in sys.argv else (0, 1), 2)
optimizer.recover(data=loader)
is_first = not Path("killed").exists()

for step, batch in enumerate(loader):
    distributed.all_gather(batches := [batch.clone(), batch.clone()], batch)
    model.train_on(torch.cat(batches).tolist(), [step] * 4)
    if is_first and step == 30:
        for counts in model.values():
            counts.data.fill_(float("nan"))
    if is_first and step == 120:
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.add_tokens(len(batch))
    optimizer.step()
    time.sleep(0.02)
optimizer.close(finish=True)
