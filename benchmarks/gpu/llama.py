"""The model that the benchmark trains, and its batches."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.gpu.sizes import Job

HEAD_WIDTH = 64


def device_type() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"


def rotated(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    first, second = x.chunk(2, dim=-1)
    return (x * cos + torch.cat((-second, first), dim=-1) * sin).type_as(x)


class Layer(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(width)
        self.qkv_proj = nn.Linear(width, 3 * width, bias=False)
        self.o_proj = nn.Linear(width, width, bias=False)
        self.mlp_norm = nn.RMSNorm(width)
        self.gate_up_proj = nn.Linear(width, 2 * (width * 11 // 4), bias=False)
        self.down_proj = nn.Linear(width * 11 // 4, width, bias=False)

    def forward(self, x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        heads = self.qkv_proj(self.attention_norm(x)).view(*x.shape[:2], -1, HEAD_WIDTH).transpose(1, 2)
        query, key, value = heads.chunk(3, dim=1)
        query, key = rotated(query, cos, sin), rotated(key, cos, sin)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.o_proj(attended.transpose(1, 2).reshape(x.shape))
        gate, up = self.gate_up_proj(self.mlp_norm(x)).chunk(2, dim=-1)
        return torch.add(x, self.down_proj(functional.silu(gate) * up))


class Output(nn.Module):
    """The head with its loss, which are compiled together."""

    def __init__(self, width: int, vocabulary: int) -> None:
        super().__init__()
        self.norm = nn.RMSNorm(width)
        self.lm_head = nn.Linear(width, vocabulary, bias=False)

    def forward(self, x: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(self.lm_head(self.norm(x)).flatten(0, 1), targets)


class Llama(nn.Module):
    """Maps rows of tokens to their loss, under bf16 autocast on a GPU. It always begins with the same weights."""

    def __init__(self, job: Job, compiled: bool = False) -> None:
        super().__init__()
        self.embed_tokens = nn.Embedding(job.vocabulary, job.width)
        self.layers = nn.ModuleList(Layer(job.width) for _ in range(job.layers))
        self.output = Output(job.width, job.vocabulary)
        frequencies = torch.logspace(0, -4, HEAD_WIDTH // 2 + 1)[:-1].repeat(2)
        angles = torch.outer(torch.arange(float(job.length)), frequencies)
        self.cos, self.sin = nn.Buffer(angles.cos(), persistent=False), nn.Buffer(angles.sin(), persistent=False)
        generator = torch.Generator().manual_seed(0)
        for name, weight in self.named_parameters():
            if weight.ndim == 2:
                damping = (2 * job.layers) ** -0.5 if "o_proj" in name or "down_proj" in name else 1.0
                nn.init.normal_(weight, std=0.02 * damping, generator=generator)
        if compiled:  # All layers share one graph, which is compiled much sooner than the whole model.
            for module in (*self.layers, self.output):
                module.compile(dynamic=False)

    def forward(self, rows: Tensor) -> Tensor:
        with torch.autocast("cuda", torch.bfloat16, enabled=rows.is_cuda):
            x = self.embed_tokens(rows[:, :-1])
            for layer in self.layers:
                x = layer(x, self.cos, self.sin)
            loss: Tensor = self.output(x, rows[:, 1:].flatten())
        return loss


class Batches:
    """Draws rows from anywhere in the training text, which it keeps on the device."""

    def __init__(self, text: Path, job: Job) -> None:
        self._rows = torch.from_numpy(np.load(text / "train.npy")).to(device_type()).unfold(0, job.length + 1, 1)
        self._size = job.batch

    def draw(self) -> Tensor:
        return self._rows[torch.randint(len(self._rows), (self._size,), device=self._rows.device)].long()


@torch.no_grad()
def held_out_loss(weights: Mapping[str, Tensor], text: Path, job: Job, batches: int) -> float:
    model = Llama(job).to(device_type())
    model.load_state_dict(weights)
    tokens = torch.from_numpy(np.load(text / "held_out.npy")).to(device_type()).long()
    rows = tokens.unfold(0, job.length + 1, job.length)[: batches * job.batch]
    return float(torch.stack([model(batch) for batch in torch.split(rows, job.batch)]).mean())


def warm_up_and_decay(step: int, steps: int) -> float:
    """Returns the factor on the learning rate, which rises for a twentieth of the steps and then falls to zero."""
    warm_up = max(1, steps // 20)
    return (step + 1) / warm_up if step < warm_up else max(0.0, (steps - step) / (steps - warm_up))
