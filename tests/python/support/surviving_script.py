"""A language model with a tied table that is split into row ranges, a buffer, leased data and a schedule by tokens.

Under FSDP2 in an island. Rank 0 notes in `seen/` what it has at its start and its end.
Its steps count many tokens once the file `hurry` exists, and it makes none while `hold-SITE` does.
"""

import os
import time
from pathlib import Path

import torch
from torch import distributed, nn

import diloco
from diloco._base.launch import this_launch

NAME, LEADS = os.environ["DILOCO_LEARNER_ID"], os.environ["RANK"] == "0"
VOCABULARY, WIDTH, BATCH = 50257, 24, 4


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.wte, self.hidden = nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.lm_head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.wte.weight = self.lm_head.weight
        self.register_buffer("count", torch.tensor(0))

    def forward(self, tokens):
        self.count += 1
        return self.lm_head(self.hidden(self.wte(tokens)))


def note(when, **more):
    if LEADS:
        state = next(iter(optimizer.state.values()), {})
        torch.save({"adam": int(state.get("step", 0)), **more}, f"seen/{NAME}.draft")
        os.replace(f"seen/{NAME}.draft", f"seen/{NAME}.{when}")


model = Model()
if os.environ["WORLD_SIZE"] != "1":
    from torch.distributed.fsdp import fully_shard

    distributed.init_process_group("gloo")
    fully_shard(model)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=0.02, fused=True), model)
schedule = diloco.ProgressLR(optimizer, warmup=0)
loader = diloco.data.ShareLoader(range(10**6), diloco.data.share(), BATCH, shuffle=False)
recovery = optimizer.recover(own={"data": loader})
read = loader.resume(optimizer)
Path("seen").mkdir(exist_ok=True)
try:
    for step, samples in enumerate(loader):
        if optimizer.finished:
            break
        loss = nn.functional.cross_entropy(model(samples % 8 * 6000), (samples + 1) % 8 * 6000)
        if step == 0:
            note("start", loss=loss.item(), read=read, source=recovery.source, donors=recovery.learners)
        optimizer.zero_grad()
        loss.backward()
        optimizer.add_tokens(10**6 if Path("hurry").exists() else BATCH)
        optimizer.step()
        schedule.step()
        time.sleep(0.05)
        while Path(f"hold-{this_launch().site}").exists():
            time.sleep(0.05)
finally:
    note("end")
optimizer.close(finish=True)
