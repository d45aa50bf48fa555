"""A learner without the launcher that calls recover(). Its arguments are its id and, optionally, a snapshot."""

import sys
import time
import zlib

import torch
from torch import nn

import diloco

STEPS = 10_000


class Batches:
    """Its state is the position in its data."""

    def __init__(self, seed: int) -> None:
        self.generator = torch.Generator().manual_seed(seed)

    def __next__(self) -> tuple[torch.Tensor, torch.Tensor]:
        inputs = torch.randn(64, 16, generator=self.generator)
        return inputs, inputs[:, :4].sin()

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"generator": self.generator.get_state()}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.generator.set_state(state["generator"])


def main(name: str = "a", snapshot: str | None = None) -> None:
    torch.set_num_threads(1)
    model = nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 4))
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, learner_id=name, tokens=lambda: 64)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    batches = Batches(zlib.crc32(name.encode()))

    recovery = optimizer.recover(shared={"scheduler": scheduler}, own={"batches": batches}, snapshot=snapshot)
    print(f"{name}: {recovery}", flush=True)

    for step in range(recovery.step, STEPS):
        inputs, targets = next(batches)
        loss = nn.functional.mse_loss(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        scheduler.step()
        if step % 200 == 0:
            print(f"{name}: step {step}, loss {loss.item():.4f}, lr {scheduler.get_last_lr()[0]:.2e}", flush=True)
        time.sleep(0.02)  # stands in for a model of some size
    optimizer.close(finish=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
