"""Small networks of many kinds, for the search for scripts that learners make worse."""

from __future__ import annotations

from collections import OrderedDict
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality.script_data import Data
from benchmarks.quality.script_models import SIDE

PIXELS, CLASSES, CHARACTERS, CONTEXT = SIDE * SIDE, 10, 128, 32


class Residual(nn.Sequential):
    def forward(self, input: Tensor) -> Any:
        return input + super().forward(input)


def _classifier(layers: list[nn.Module], width: int, image: tuple[int, ...] = (1, SIDE, SIDE)) -> nn.Module:
    body = nn.Sequential(nn.Unflatten(1, image), *layers, nn.AdaptiveAvgPool2d(1), nn.Flatten())
    return nn.Sequential(OrderedDict(body=body, fc=nn.Linear(width, CLASSES)))


def _normed(inputs: int, outputs: int, side: int = 3, stride: int = 1, groups: int = 1) -> list[nn.Module]:
    return [nn.Conv2d(inputs, outputs, side, stride, side // 2, groups=groups, bias=False), nn.BatchNorm2d(outputs)]


def separable(_: Data) -> nn.Module:
    layers = [*_normed(1, 16, stride=2), nn.ReLU()]
    for inputs, outputs in pairwise((16, 24, 24, 48, 48, 96, 96)):
        layers += [*_normed(inputs, inputs, 3, 1 + (outputs == 2 * inputs), inputs), *_normed(inputs, outputs, 1)]
        layers.append(nn.ReLU())
    return _classifier(layers, 96)


def resnet(_: Data) -> nn.Module:
    layers: list[nn.Module] = []
    for inputs, width in pairwise((1, 16, 32)):
        block = Residual(*_normed(width, width), nn.ReLU(), *_normed(width, width))
        layers += [*_normed(inputs, width, stride=2), nn.ReLU(), block, nn.ReLU()]
    return _classifier(layers, 32)


def plain_convnet(_: Data) -> nn.Module:
    layers = [nn.Unflatten(1, (1, SIDE, SIDE)), nn.Conv2d(1, 16, 3, 2), nn.ReLU(), nn.Conv2d(16, 32, 3), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(512, 64), nn.ReLU(), nn.Linear(64, CLASSES))


def mlp(*sizes: int, between: type[nn.Module] = nn.ReLU, norm: type[nn.Module] = nn.Identity) -> nn.Module:
    hidden = [one for shape in pairwise(sizes[:-1]) for one in (nn.Linear(*shape), norm(shape[1]), between())]
    return nn.Sequential(*hidden, nn.Linear(*sizes[-2:]))


class Transformer(nn.Module):
    """Reads characters, or else the rows of an image."""

    def __init__(self, _: Data, *, norm_first: bool, reads_text: bool, width: int = 48) -> None:
        super().__init__()
        self.reads_text = reads_text
        self.embed = nn.Embedding(CHARACTERS, width) if reads_text else nn.Linear(SIDE, width)
        self.positions = nn.Parameter(0.1 * torch.randn(CONTEXT if reads_text else SIDE, width))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 2, 2 * width, 0.0, batch_first=True, norm_first=norm_first)
            for _ in range(2)
        )
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, CHARACTERS if reads_text else CLASSES)

    def forward(self, rows: Tensor) -> Any:
        hidden = self.embed(rows if self.reads_text else rows.view(-1, SIDE, SIDE)) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT) if self.reads_text else None
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=self.reads_text)
        return self.head(self.norm(hidden if self.reads_text else hidden.mean(1)))


class Recurrent(nn.Module):
    def __init__(self, _: Data, kind: type[nn.RNN | nn.GRU]) -> None:
        super().__init__()
        self.embed, self.rnn = nn.Embedding(CHARACTERS, 24), kind(24, 64, batch_first=True)
        self.decoder = nn.Linear(64, CHARACTERS)

    def forward(self, tokens: Tensor) -> Any:
        return self.decoder(self.rnn(self.embed(tokens))[0])


class CausalConvolutions(nn.Module):
    def __init__(self, _: Data, width: int = 48) -> None:
        super().__init__()
        self.embed, self.decoder = nn.Embedding(CHARACTERS, width), nn.Linear(width, CHARACTERS)
        layers = [nn.utils.parametrizations.weight_norm(nn.Conv1d(width, width, 2, dilation=gap)) for gap in (1, 2, 4)]
        self.blocks = nn.Sequential(
            *(Residual(nn.ZeroPad1d((one.dilation[0], 0)), one, nn.ReLU()) for one in layers),
        )

    def forward(self, tokens: Tensor) -> Any:
        return self.decoder(self.blocks(self.embed(tokens).mT).mT)


class Experts(nn.Module):
    """Each sample takes the best two of four experts."""

    def __init__(self, _: Data, width: int = 48) -> None:
        super().__init__()
        self.first, self.router, self.fc = nn.Linear(PIXELS, width), nn.Linear(width, 4), nn.Linear(width, CLASSES)
        self.experts = nn.ModuleList(mlp(width, width, width) for _ in range(4))

    def forward(self, pixels: Tensor) -> Any:
        scores = self.router(hidden := self.first(pixels).relu())
        shares = scores.masked_fill(scores < scores.topk(2).values[:, 1:], -torch.inf).softmax(1)
        return self.fc(hidden + (torch.stack([one(hidden) for one in self.experts], 2) @ shares[..., None])[..., 0])


def two_towers(_: Data) -> nn.Module:
    return nn.ModuleList(mlp(PIXELS // 2, 96, 32, between=nn.GELU) for _ in range(2))


def variational(_: Data) -> nn.Module:
    return nn.ModuleList([mlp(PIXELS, 96, 32), mlp(16, 96, PIXELS)])


def reconstruction(net: nn.Module, rows: Tensor) -> Tensor:
    return F.mse_loss(net(rows[:, :-1]), rows[:, :-1])


def lower_half(net: nn.Module, rows: Tensor) -> Tensor:
    upper, lower = rows[:, :-1].chunk(2, 1)
    return F.mse_loss(net(upper), lower)


def matching_halves(net: Any, rows: Tensor) -> Tensor:
    upper, lower = (F.normalize(tower(half)) for tower, half in zip(net, rows[:, :-1].chunk(2, 1), strict=True))
    return F.cross_entropy(10 * upper @ lower.T, torch.arange(len(rows)))


def evidence_bound(net: Any, rows: Tensor) -> Tensor:
    """The batch seeds its own noise, so every method meets the same noise on the held-out rows."""
    pixels, generator = rows[:, :-1], torch.Generator().manual_seed(int(rows.sum().abs() * 1000))
    mean, log_variance = net[0](pixels).chunk(2, 1)
    logits = net[1](mean + (log_variance / 2).exp() * torch.randn(mean.shape, generator=generator))
    divergence = (mean.square() + log_variance.exp() - 1 - log_variance).sum() / 2
    return (F.binary_cross_entropy_with_logits(logits, (pixels + 1) / 2, reduction="sum") + divergence) / len(rows)
