"""What the study trains: language models with subwords or bytes, mixed text and images."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality import subwords, task
from benchmarks.quality.subwords import GPT2_VOCABULARY, Files, LanguageModel, python_manual
from benchmarks.quality.task import CONTEXT, TASKS, Recipe, Task

FASHION = Path("/usr/share/datasets/fashion-mnist")  # by Zalando Research


@dataclass(frozen=True)
class Workload:
    description: str
    model: Callable[[int], nn.Module]  # from a seed; it maps a batch of rows to their mean loss
    rows: Callable[[bool], Tensor]  # all samples, for training or held out
    batch: int = task.BATCH  # rows in one step of one learner
    held_out_rows: int = task.HELD_OUT_SEQUENCES
    kinds: int = 1  # of data, one after the other in the rows; a learner gets one of them
    recipe: Recipe = task.RECIPE

    def batches(self, seed: int, size: int, learner: int | None = None) -> Callable[[], Tensor]:
        rows = self.rows(False)
        own = rows if learner is None else rows.chunk(self.kinds)[learner % self.kinds]
        return partial(draw, own, size, torch.Generator().manual_seed(seed))

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        rows = draw(self.rows(True), self.held_out_rows, torch.Generator().manual_seed(0))
        parts = rows.split(8) if isinstance(model, LanguageModel) else [rows]  # its logits are large
        return sum(float(model(part)) * len(part) for part in parts) / len(rows)


def draw(rows: Tensor, count: int, generator: torch.Generator) -> Tensor:
    return rows[torch.randint(len(rows), (count,), generator=generator)]


def _windows(tokens: Tensor, context: int = CONTEXT) -> Tensor:
    return tokens[:-1].unfold(0, context + 1, 1)


def _language(one: Task) -> Workload:
    return Workload(one.description, partial(task.Model, one), lambda held_out: _windows(task.text(one, held_out)))


def _operator_tables() -> list[bytes]:
    return b"".join(task.torch_files("../torchgen/packaged/**/*.yaml")).split(b"\n\n")


def _four_texts(held_out: bool) -> Tensor:
    kinds = task.python_sources, task.torch_docstrings, task.torch_headers, _operator_tables
    texts = [task.text(replace(TASKS["gpt"], files=files), held_out) for files in kinds]
    return _windows(torch.cat([text[: min(map(len, texts))] for text in texts]))


class ResidualNetwork(nn.Module):
    """A row is a label and 28 by 28 pixels. The simulator has no buffers, so BatchNorm always uses its batch."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.stem = nn.Sequential(*self._layer(1, 16, stride=2), *self._layer(16, 32, stride=2))
        self.branch = nn.Sequential(*self._layer(32, 32, stride=1), *self._layer(32, 32, stride=1))
        self.fc = nn.Linear(32, 10)

    @staticmethod
    def _layer(inputs: int, outputs: int, stride: int) -> list[nn.Module]:
        convolution = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        return [convolution, nn.BatchNorm2d(outputs, track_running_stats=False), nn.ReLU()]

    def forward(self, rows: Tensor) -> Tensor:
        features = self.stem(rows[:, 1:].view(-1, 1, 28, 28) / 255)
        return F.cross_entropy(self.fc((features + self.branch(features)).mean((2, 3))), rows[:, 0].long())


@cache
def _images(held_out: bool) -> Tensor:
    if not FASHION.exists():
        raise FileNotFoundError(f"expected Fashion-MNIST in {FASHION}; run tools/setup.sh quality")
    columns = []
    for name, header, width in (("labels-idx1", 8, 1), ("images-idx3", 16, 28 * 28)):
        with gzip.open(FASHION / f"{'t10k' if held_out else 'train'}-{name}-ubyte.gz") as file:
            columns.append(torch.frombuffer(bytearray(file.read()), dtype=torch.uint8, offset=header).view(-1, width))
    return torch.cat(columns, dim=1)


def _subword_rows(files: Files, vocabulary: int, context: int, held_out: bool) -> Tensor:
    return _windows(subwords.tokens(files, vocabulary, held_out), context)


def from_scratch(
    family: str, vocabulary: int, files: Files = python_manual, *, width: int = 256, tied: bool = True, batch: int = 4
) -> Workload:
    name = {"gpt2": "GPT-2", "llama": "Llama"}[family]
    return Workload(
        f"{name}, {vocabulary:,} subwords{'' if tied else ', untied'}",
        partial(LanguageModel, partial(subwords.new_model, family, vocabulary, width, tied)),
        partial(_subword_rows, files, vocabulary, subwords.CONTEXT),
        batch,
        held_out_rows=24 * batch,
        recipe=Recipe(weight_decay=0.1, warmup_steps=30, last_share=0.1),
    )


def _small() -> Workload:
    """It is cheap enough for 64 learners and for long runs, and its tables are still most of its weights."""
    shape = replace(TASKS["gpt"], width=64, depth=2, vocabulary=1024)
    rows = partial(_subword_rows, shape.files, shape.vocabulary, CONTEXT)
    return Workload("GPT-style, 1,024 subwords", partial(task.Model, shape), rows, batch=4, held_out_rows=384)


def _of_gpt2(description: str, make: Callable[[], nn.Module], files: Files) -> Workload:
    rows = partial(_subword_rows, files, GPT2_VOCABULARY, CONTEXT)
    return Workload(description, partial(LanguageModel, make), rows, batch=1, held_out_rows=96)


WORKLOADS = {name: _language(one) for name, one in TASKS.items()} | {
    "gpt2-2k": from_scratch("gpt2", 2048),
    "llama-4k": from_scratch("llama", 4096, task.python_sources, tied=False),
    "gpt2-50k": from_scratch("gpt2", GPT2_VOCABULARY, batch=2),
    "llama-50k": from_scratch("llama", GPT2_VOCABULARY, tied=False, batch=2),
    "small": _small(),
    "gpt2-16k": from_scratch("gpt2", 16384, task.python_sources, width=64, batch=2),  # the least whose table is split
    "domains": Workload(
        "one learner each on Python, docstrings, C++ and YAML", partial(task.Model, TASKS["gpt"]), _four_texts, kinds=4
    ),
    "vision": Workload("residual network, on Fashion-MNIST", ResidualNetwork, _images, batch=16, held_out_rows=10_000),
    "gpt2": _of_gpt2("three layers of GPT-2", subwords.three_layers_of_gpt2, task.python_sources),
}
