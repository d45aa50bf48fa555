"""What the study trains: the small language tasks, larger sizes, mixed text, images and a pretrained model."""

from __future__ import annotations

import gzip
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality import task
from benchmarks.quality.task import CONTEXT, TASKS, Task

FASHION = Path("/usr/share/datasets/fashion-mnist")  # by Zalando Research
PRETRAINED = "distilbert/distilgpt2"


@dataclass(frozen=True)
class Workload:
    description: str
    model: Callable[[int], nn.Module]  # from a seed; it maps a batch of rows to their mean loss
    rows: Callable[[bool], Tensor]  # all samples, for training or held out
    batch: int = task.BATCH  # rows in one step of one learner
    held_out_rows: int = task.HELD_OUT_SEQUENCES
    kinds: int = 1  # of data, one after the other in the rows; a learner gets one of them

    def batches(self, seed: int, size: int, learner: int | None = None) -> Callable[[], Tensor]:
        rows = self.rows(False)
        own = rows if learner is None else rows.chunk(self.kinds)[learner % self.kinds]
        return partial(_draw, own, size, torch.Generator().manual_seed(seed))

    @torch.no_grad()
    def held_out_loss(self, model: nn.Module) -> float:
        return float(model(_draw(self.rows(True), self.held_out_rows, torch.Generator().manual_seed(0))))


def _draw(rows: Tensor, count: int, generator: torch.Generator) -> Tensor:
    return rows[torch.randint(len(rows), (count,), generator=generator)]


def _windows(tokens: Tensor) -> Tensor:
    return tokens[:-1].unfold(0, CONTEXT + 1, 1)


def _language(one: Task) -> Workload:
    return Workload(one.description, partial(task.Model, one), lambda held_out: _windows(task.text(one, held_out)))


def _operator_tables() -> list[bytes]:
    return b"".join(task.torch_files("../torchgen/packaged/**/*.yaml")).split(b"\n\n")


def _four_texts(held_out: bool) -> Tensor:
    texts = [task.text(one, held_out) for one in (*TASKS.values(), replace(TASKS["gpt"], files=_operator_tables))]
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


class Gpt2(nn.Module):
    """The pretrained model, or so many layers of it with random weights. All weights are trained, without dropout."""

    def __init__(self, seed: int, new_layers: int = 0) -> None:
        from transformers import AutoConfig, AutoModelForCausalLM

        super().__init__()
        torch.manual_seed(seed)
        if new_layers:
            config = AutoConfig.from_pretrained(PRETRAINED, n_layer=new_layers)
            self.model = AutoModelForCausalLM.from_config(config).eval()
        else:
            self.model = AutoModelForCausalLM.from_pretrained(PRETRAINED)

    def forward(self, rows: Tensor) -> Tensor:
        return F.cross_entropy(self.model(rows[:, :-1]).logits.flatten(0, 1), rows[:, 1:].flatten())


@cache
def _gpt2_tokens(files: Callable[[], list[bytes]], held_out: bool) -> Tensor:
    from transformers import AutoTokenizer

    text = b"\n".join(task.part_of(files(), held_out)).decode()
    return _windows(torch.tensor(AutoTokenizer.from_pretrained(PRETRAINED).encode(text, verbose=False)))


def _gpt2(description: str, files: Callable[[], list[bytes]], new_layers: int = 0) -> Workload:
    model = partial(Gpt2, new_layers=new_layers)
    return Workload(description, model, partial(_gpt2_tokens, files), batch=1, held_out_rows=96)


WORKLOADS = {name: _language(one) for name, one in TASKS.items()} | {
    "gpt-128": _language(replace(TASKS["gpt"], width=128)),
    "gpt-384": _language(replace(TASKS["gpt"], width=384, vocabulary=8192)),
    "domains": Workload(
        "one learner each on Python, docstrings, C++ and YAML", partial(task.Model, TASKS["gpt"]), _four_texts, kinds=4
    ),
    "vision": Workload("residual network, on Fashion-MNIST", ResidualNetwork, _images, batch=16, held_out_rows=10_000),
    "pretrained": _gpt2("distilgpt2, on torch's docstrings", task.torch_docstrings),
    "gpt2": _gpt2("three layers of GPT-2, on Python's standard library", task.python_sources, new_layers=3),
}
