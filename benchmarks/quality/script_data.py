"""The samples on which the scripts train. Tokenizers are loaded on first use."""

from __future__ import annotations

import gzip
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.quality.subwords import Files, installed

MOST_CHARACTERS = 4_000_000
SHORT_LENGTH, SHORT_VOCABULARY, SHORT_BYTES, PROMPT = 16, 2000, 3_000_000, 3


@dataclass(frozen=True)
class Data:
    """A model keeps only the tokens in `vocabulary`, since its tables would otherwise take most of a run's time."""

    rows: Tensor  # They are in a random order. A label is a row's last value, and a token indexes the vocabulary.
    vocabulary: Tensor | None = None


def _shuffled(rows: Tensor) -> Tensor:
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def _labelled(rows: Tensor, labels: Tensor) -> Tensor:
    return torch.cat([rows, labels[:, None]], 1)


def _text(files: Files) -> str:
    return b" ".join(files()).decode(errors="ignore")[:MOST_CHARACTERS]


@cache
def _tokenizer(base: str) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(base)


def _tokens(base: str, text: str) -> Tensor:
    return torch.tensor(_tokenizer(base)(text, add_special_tokens=False, verbose=False).input_ids)


def _short_rows(base: str, texts: list[bytes], length: int) -> Tensor:
    return _tokens(base, b" ".join(texts)[:SHORT_BYTES].decode(errors="ignore")).unfold(0, length, length)


def _commonest(tokens: Tensor, count: int) -> Tensor:
    return tokens.flatten().bincount().argsort(stable=True)[-count:]


def _for_a_classifier(base: str, rows: Tensor, labels: Tensor, common_tokens: int) -> Data:
    """Begins each row with the class token, and replaces the rare tokens by the unknown one."""
    tokenizer = _tokenizer(base)
    rows = F.pad(rows, (1, 0), value=tokenizer.cls_token_id)
    rows = rows.where(torch.isin(rows, _commonest(rows, common_tokens)), tokenizer.unk_token_id)
    vocabulary, rows = torch.unique(rows, return_inverse=True)
    return Data(_shuffled(_labelled(rows, labels)), vocabulary)


@cache
def passages(base: str, files: Files) -> Data:
    """Returns rows of 49 tokens, from a text that has lost all but its 1,500 commonest tokens."""
    tokens = _tokens(base, _text(files))
    vocabulary = _commonest(tokens, 1500).sort().values
    kept = torch.searchsorted(vocabulary, tokens[torch.isin(tokens, vocabulary)])
    return Data(_shuffled(kept.unfold(0, 49, 49)), vocabulary)


@cache
def short_passages(base: str, files: Files) -> Data:
    """Returns the distinct short rows of a text that have common tokens only."""
    rows = _short_rows(base, files(), SHORT_LENGTH + 1)
    rows = rows[torch.isin(rows, _commonest(rows, SHORT_VOCABULARY)).all(1)]
    vocabulary, rows = torch.unique(torch.unique(rows, dim=0), return_inverse=True)
    return Data(_shuffled(rows), vocabulary)


@cache
def preferences(base: str, files: Files) -> Data:
    """Pairs two continuations of a prompt. The first has less punctuation, which has the lowest ids, up to noise."""
    text = short_passages(base, files)
    assert text.vocabulary is not None
    pairs = text.rows[:, :SHORT_LENGTH].reshape(-1, 2, SHORT_LENGTH // 2).clone()
    pairs[:, 1] = pairs[:, 1].roll(1, 0)
    pairs[:, 1, :PROMPT] = pairs[:, 0, :PROMPT]
    noise = torch.randn(len(pairs), 2, generator=torch.Generator().manual_seed(0))
    order = ((text.vocabulary[pairs] < 64).sum(2) + noise / 2).argsort(1)
    return Data(pairs.take_along_dim(order[..., None], 1), text.vocabulary)


@cache
def by_position(base: str, files: Files, parts: int) -> Data:
    """Labels each passage of a text with the part of it from which it comes."""
    rows = _tokens(base, _text(files)).unfold(0, 31, 31)
    return _for_a_classifier(base, rows, parts * torch.arange(len(rows)) // len(rows), 3000)


@cache
def by_source(base: str, *sources: Files) -> Data:
    """Takes equally many short passages of each source, and labels them with its number."""
    each = [_shuffled(_short_rows(base, files()[::3], SHORT_LENGTH - 1)) for files in sources]
    count = min(map(len, each))
    rows = torch.cat([one[:count] for one in each])
    return _for_a_classifier(base, rows, torch.arange(len(rows)) // count, SHORT_VOCABULARY)


@cache
def characters(files: Files) -> Data:
    """Returns rows of 33 ASCII characters."""
    text = torch.frombuffer(bytearray(_text(files).encode("ascii", "ignore")), dtype=torch.uint8)
    return Data(_shuffled(text.long().unfold(0, 33, 33)))


@cache
def images() -> Data:
    """Returns the training set of Zalando's Fashion-MNIST, at 14 by 14 pixels between -1 and 1."""

    def read(name: str, header_bytes: int) -> Tensor:
        (file,) = installed("/usr/share/datasets/fashion-mnist", f"train-{name}-ubyte.gz")
        return torch.frombuffer(bytearray(gzip.decompress(file)[header_bytes:]), dtype=torch.uint8)

    pixels = F.avg_pool2d(read("images-idx3", 16).view(-1, 1, 28, 28) / 127.5 - 1, 2)
    return Data(_labelled(pixels.flatten(1), read("labels-idx1", 8)))
