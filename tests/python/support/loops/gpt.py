"""A script in the manner of nanoGPT, before it has met diloco."""

import math
import os

import numpy as np
import torch
from common import CONTEXT, LanguageModel, fact, pace, text, text_loss

max_iters, eval_interval, accumulated = 600, 100, 2
ddp = int(os.environ.get("RANK", -1)) != -1
if ddp:
    torch.distributed.init_process_group("nccl")
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
master_process = not ddp or int(os.environ["RANK"]) == 0
torch.manual_seed(1337)
data = text()[0]


def get_batch():
    starts = torch.randint(len(data) - CONTEXT - 1, (6,))
    return torch.stack([torch.from_numpy(data[at : at + CONTEXT + 1].astype(np.int64)) for at in starts])


def get_lr(step):
    return 3e-3 * min((step + 1) / 30, 0.1 + 0.45 * (1 + math.cos(math.pi * step / max_iters)))


model = LanguageModel()
scaler = torch.amp.GradScaler("cpu")
optimizer = torch.optim.AdamW(model.parameters(), 3e-3, betas=(0.9, 0.95))
iter_num, best_val_loss, rows = 0, 1e9, get_batch()
while True:
    for group in optimizer.param_groups:
        group["lr"] = get_lr(iter_num)
    if iter_num % eval_interval == 0 and master_process:
        fact(evaluated=iter_num, loss=(loss := text_loss(model)))
        if loss < best_val_loss:
            best_val_loss = loss
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "at": iter_num}, "ckpt.pt")
    for _ in range(accumulated):
        loss = model(rows) / accumulated
        rows = get_batch()
        scaler.scale(loss).backward()
    pace()
    scaler.unscale_(optimizer)
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad(set_to_none=True)
    fact(step=iter_num, batch=hash(tuple(rows.flatten().tolist())))
    iter_num += 1
    if iter_num > max_iters:
        break
fact(ended=text_loss(model))
