"""The choices of --task: the quality study's workloads, and also experts, mixed text, images and a pretrained model."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality import task
from benchmarks.quality.subwords import GPT2_VOCABULARY, PRETRAINED, Files, LanguageModel
from benchmarks.quality.task import BYTES, CONTEXT, Task
from benchmarks.quality.workloads import WORKLOADS, Workload, of_bytes, subword_rows, windows
from diloco._lab.workload.transformer import Block

FASHION = Path("/usr/share/datasets/fashion-mnist")  # by Zalando Research


def torch_headers() -> list[bytes]:
    return task.torch_files("include/c10/**/*.h", "include/ATen/core/**/*.h", "include/torch/csrc/jit/**/*.h")


class ExpertsBlock(Block):
    """Each token goes to two of four experts, whose weights are stacked. At this size it is fastest to run all four."""

    EXPERTS, CHOSEN = 4, 2

    def add_feed_forward(self, width: int) -> None:
        bound = width**-0.5
        self.router = nn.Linear(width, self.EXPERTS, bias=False)
        self.experts_up = nn.Parameter(torch.empty(self.EXPERTS, width, 2 * width).uniform_(-bound, bound))
        self.experts_down = nn.Parameter(torch.empty(self.EXPERTS, 2 * width, width).uniform_(-bound, bound))

    def feed_forward(self, x: Tensor) -> Tensor:
        tokens = x.flatten(0, 1)
        scores = self.router(tokens)
        best = scores.topk(self.CHOSEN)
        gates = torch.zeros_like(scores).scatter(1, best.indices, best.values.softmax(-1))
        outputs = (tokens @ self.experts_up).relu() @ self.experts_down
        return (outputs * gates.T.unsqueeze(-1)).sum(0).view_as(x)


def _operator_tables() -> list[bytes]:
    return b"".join(task.torch_files("../torchgen/packaged/**/*.yaml")).split(b"\n\n")


def _four_texts(held_out: bool) -> Tensor:
    kinds = task.python_sources, task.torch_docstrings, torch_headers, _operator_tables
    texts = [task.text(replace(BYTES, files=files), held_out) for files in kinds]
    return windows(torch.cat([text[: min(map(len, texts))] for text in texts]))


class ResidualNetwork(nn.Module):
    """A row is a label and 28 by 28 pixels. BatchNorm always uses its batch."""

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
        raise FileNotFoundError(f"expected Fashion-MNIST in {FASHION}; install Debian's dataset-fashion-mnist")
    columns = []
    for name, header, width in (("labels-idx1", 8, 1), ("images-idx3", 16, 28 * 28)):
        with gzip.open(FASHION / f"{'t10k' if held_out else 'train'}-{name}-ubyte.gz") as file:
            columns.append(torch.frombuffer(bytearray(file.read()), dtype=torch.uint8, offset=header).view(-1, width))
    return torch.cat(columns, dim=1)


def three_layers_of_gpt2() -> nn.Module:
    from transformers import AutoConfig, AutoModelForCausalLM

    return AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(PRETRAINED, n_layer=3))


def pretrained() -> nn.Module:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(PRETRAINED)


def with_lora(rank: int) -> nn.Module:
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", fan_in_fan_out=True)
    return get_peft_model(pretrained(), config)


def _of_gpt2(make: Callable[[], nn.Module], files: Files) -> Workload:
    rows = partial(subword_rows, files, GPT2_VOCABULARY, CONTEXT)
    return Workload(partial(LanguageModel, make), rows, batch=1, held_out_rows=96)


TASKS = WORKLOADS | {
    "experts": of_bytes(Task(torch_headers, width=40, depth=2, block=ExpertsBlock)),
    "domains": Workload(partial(task.Model, BYTES), _four_texts),
    "vision": Workload(ResidualNetwork, _images, batch=16, held_out_rows=10_000),
    "pretrained": _of_gpt2(pretrained, task.torch_docstrings),
    "lora": _of_gpt2(partial(with_lora, 16), task.torch_docstrings),
    "gpt2": _of_gpt2(three_layers_of_gpt2, task.python_sources),
}
