"""A learner of `diloco bench overhead`: each of its steps is made twice, by a wrapped optimizer and by a bare one, on
two equal models in one process. Which goes first alternates, so that what the machine does meanwhile falls on both.

`python -m diloco._tools.bench.overhead_learner SYNCER ID SEED`; stdout, one JSON object a line: ready, joined, pair.
Ends when stdin does, or by a signal.
"""

from __future__ import annotations

import json
import select
import sys
import time
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

VOCABULARY, CONTEXT, BATCH = 2048, 64, 4
WIDTH, BLOCKS, HEADS = 320, 8, 5
COPY_EVERY = 4  # pairs between two looks at how fast memory is
COPY_MEGABYTES = 48  # of each array: more than caches hold


class Model(nn.Module):
    """A transformer of 11.20 M parameters in 101 tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, WIDTH)
        self.position = nn.Parameter(torch.zeros(CONTEXT, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, HEADS, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(BLOCKS)
        )
        self.norm = nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT), persistent=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens) + self.position
        for block in self.blocks:
            x = block(x, self.mask, is_causal=True)
        out: Tensor = self.head(self.norm(x))
        return out


class Trainer:
    """A model and its optimizer. `optimizer` may be replaced by one that wraps it."""

    def __init__(self, seed: int) -> None:
        from diloco._tools.demo.timed import TimedAdamW

        torch.manual_seed(seed)
        self.model = Model()
        self.inner = TimedAdamW(self.model.parameters(), lr=3e-4)
        self.optimizer: torch.optim.Optimizer = self.inner

    def step(self, tokens: Tensor) -> tuple[float, float]:
        """Seconds of the whole step, and of them in step() of the optimizer but not in AdamW."""
        began = time.perf_counter()
        logits = self.model(tokens[:, :-1])
        loss = functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
        self.optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        called = time.perf_counter()
        self.optimizer.step()
        ended = time.perf_counter()
        return ended - began, ended - called - self.inner.seconds


def say(event: str, **values: Any) -> None:
    print(json.dumps({"event": event, "t": time.monotonic(), **values}), flush=True)


def main() -> None:
    import diloco
    from diloco._native import _C

    syncer, learner_id, seed = sys.argv[1], sys.argv[2], int(sys.argv[3])
    torch.set_num_threads(1)
    wrapped, bare = Trainer(seed), Trainer(seed)
    draw = torch.Generator().manual_seed(seed)
    memory = _C.Workloads(1)
    memory.add_memory(COPY_MEGABYTES)
    moved = memory.bytes()
    say("ready", parameters=sum(p.numel() for p in wrapped.model.parameters()))
    wrapper = diloco.DiLoCoOptimizer(
        wrapped.inner, wrapped.model, syncer=syncer, learner_id=learner_id, tokens=lambda: BATCH * CONTEXT
    )
    wrapped.optimizer = wrapper
    say("joined")
    pair = 0
    while not select.select([sys.stdin], [], [], 0)[0]:
        tokens = torch.randint(VOCABULARY, (BATCH, CONTEXT + 1), generator=draw)
        order = (wrapped, bare) if pair % 2 == 0 else (bare, wrapped)
        took = {trainer: trainer.step(tokens) for trainer in order}
        rates = {name: moved[name] / memory.run(name) for name in ("copy", "triad") if pair % COPY_EVERY == 0}
        stats = wrapper.stats()
        names = ("steps", "adoptions", "stage_memory_bytes", "adopt_memory_bytes")
        say(
            "pair",
            wrapped_s=took[wrapped][0],
            bare_s=took[bare][0],
            blocked_s=took[wrapped][1],
            copy_bytes_per_s=rates.get("copy"),
            triad_bytes_per_s=rates.get("triad"),
            **{name: stats[name] for name in names},
        )
        pair += 1
    wrapper.close()


if __name__ == "__main__":
    main()
