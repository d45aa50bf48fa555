"""Small language-modelling tasks on real text that every installation has."""

from __future__ import annotations

import math
import re
import sysconfig
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from diloco._lab.workload.transformer import ModelShape, Transformer

VOCABULARY, CONTEXT, HEADS = 128, 48, 2
BATCH = 8  # sequences in one step of one learner
TOKENS = BATCH * CONTEXT
HELD_OUT_SEQUENCES = 768


def python_sources() -> list[bytes]:
    return [path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))]


def torch_files(*patterns: str) -> list[bytes]:
    root = Path(torch.__file__).parent
    return [path.read_bytes() for pattern in patterns for path in sorted(root.glob(pattern))]


def torch_docstrings() -> list[bytes]:
    sources = torch_files("*.py", "nn/**/*.py", "distributed/**/*.py", "optim/*.py", "utils/**/*.py")
    return [b"\n".join(b" ".join(text.split()) for text in re.findall(rb'(?s)"""(.*?)"""', file)) for file in sources]


@dataclass(frozen=True)
class Task:
    files: Callable[[], list[bytes]]
    width: int
    depth: int
    vocabulary: int = VOCABULARY


BYTES = Task(python_sources, width=48, depth=3)


class Model(Transformer):
    """Called with sequences of CONTEXT + 1 tokens, it returns the mean loss of predicting each next token."""

    def __init__(self, task: Task, seed: int) -> None:
        torch.manual_seed(seed)
        shape = ModelShape(task.vocabulary, CONTEXT, task.width, task.depth, HEADS, expansion=3, bias=False)
        super().__init__(shape)
        for table in (self.embed, self.wpe):
            nn.init.normal_(table.weight, std=0.1)

    def add_positions(self, shape: ModelShape) -> None:
        self.wpe = nn.Embedding(shape.context, shape.width)

    def with_positions(self, x: Tensor) -> Tensor:
        return x + self.wpe.weight

    def forward(self, sequences: Tensor) -> Tensor:
        logits = super().forward(sequences[:, :-1])
        return F.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten())


def part_of(files: list[bytes], held_out: bool) -> list[bytes]:
    """Every tenth file is held out."""
    return [file for i, file in enumerate(files) if (i % 10 == 0) == held_out]


@cache
def text(task: Task, held_out: bool) -> Tensor:
    chosen = b"".join(part_of(task.files(), held_out))
    return torch.frombuffer(bytearray(chosen), dtype=torch.uint8).long() % VOCABULARY


@dataclass(frozen=True)
class Recipe:
    """AdamW's weight decay, a linear warm-up, and a cosine that ends at a share of the learning rate."""

    weight_decay: float = 0.01
    warmup_steps: int = 40
    last_share: float = 0.05

    def schedule(self, step: int, progress: float) -> float:
        """The factor on the learning rate at a step, counted from 1."""
        cosine = (1 + math.cos(math.pi * min(1.0, progress))) / 2
        return min(1.0, step / self.warmup_steps) * (self.last_share + (1 - self.last_share) * cosine)


RECIPE = Recipe()
