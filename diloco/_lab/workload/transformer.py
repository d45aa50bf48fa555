"""A causal transformer in plain torch. Recorded results depend on the names and the order of its parameters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional


@dataclass(frozen=True)
class ModelShape:
    vocabulary: int
    context: int
    width: int
    depth: int
    heads: int
    expansion: int = 4
    bias: bool = True
    activation: Callable[[Tensor], Tensor] = functional.relu
    alibi: bool = False


def attention(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    return functional.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)


def alibi_attention(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Attends with scores that fall with the distance, by a slope for each head (ALiBi, Press et al. 2022)."""
    places, slopes = torch.arange(q.shape[2]), 0.25 ** torch.arange(q.shape[1])
    distance = places[:, None] - places
    bias = (-slopes.view(1, -1, 1, 1) * distance).masked_fill(distance < 0, -torch.inf)
    return functional.scaled_dot_product_attention(q, k, v, bias).transpose(1, 2).flatten(2)


class Block(nn.Module):
    def __init__(self, shape: ModelShape) -> None:
        super().__init__()
        self.shape, width, bias = shape, shape.width, shape.bias
        self.norm1, self.norm2 = nn.LayerNorm(width, bias=bias), nn.LayerNorm(width, bias=bias)
        self.qkv, self.out = nn.Linear(width, 3 * width, bias), nn.Linear(width, width, bias)
        hidden = shape.expansion * width
        self.up, self.down = nn.Linear(width, hidden, bias), nn.Linear(hidden, width, bias)

    def feed_forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.down(self.shape.activation(self.up(x)))
        return out

    def forward(self, x: Tensor) -> Tensor:
        heads = self.qkv(self.norm1(x)).unflatten(-1, (3, self.shape.heads, -1)).permute(2, 0, 3, 1, 4)
        attend = alibi_attention if self.shape.alibi else attention
        mixed: Tensor = x + self.out(attend(*heads))
        return mixed + self.feed_forward(self.norm2(mixed))


class Transformer(nn.Module):
    """Maps tokens to the logits of the next ones. It draws its weights from torch's global generator."""

    def __init__(self, shape: ModelShape) -> None:
        super().__init__()
        self.embed = nn.Embedding(shape.vocabulary, shape.width)
        self.add_positions(shape)
        self.blocks = nn.Sequential(*(Block(shape) for _ in range(shape.depth)))
        self.norm: nn.Module = nn.LayerNorm(shape.width, bias=shape.bias)
        self.lm_head = nn.Linear(shape.width, shape.vocabulary, bias=False)

    def add_positions(self, shape: ModelShape) -> None:
        self.position_embed = nn.Parameter(torch.randn(shape.context, shape.width) * 0.02)

    def with_positions(self, x: Tensor) -> Tensor:
        return x + self.position_embed[: x.shape[1]]

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.lm_head(self.norm(self.blocks(self.with_positions(self.embed(tokens)))))
        return logits
