"""Language models of Hugging Face, and text in subwords for them. Their libraries are imported on first use."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality.task import part_of

Files = Callable[[], list[bytes]]
PRETRAINED = "distilbert/distilgpt2"
GPT2_VOCABULARY, CONTEXT, LAYERS, HEAD_WIDTH = 50257, 64, 2, 64


def installed(folder: str, pattern: str) -> list[bytes]:
    files = sorted(Path(folder).glob(pattern))
    if not files:
        raise FileNotFoundError(f"expected {pattern} in {folder}; run tools/setup.sh quality")
    return [file.read_bytes() for file in files]


def python_manual() -> list[bytes]:
    return [b" ".join(file.split()) for file in installed("/usr/share/doc/python3", "html/_sources/**/*.txt")]


def perl_manual() -> list[bytes]:
    files = installed("/usr/share/perl", "**/perl*.pod")
    return [" ".join(file.decode(errors="ignore").split()).encode() for file in files]


def quotations() -> list[bytes]:
    """General English, from Debian's fortunes."""
    files = b"\n%\n".join(installed("/usr/share/games/fortunes", "*.u8"))
    return [b" ".join(one.split()) for one in files.split(b"\n%\n")]


@cache
def _tokenizer(files: Files, vocabulary: int) -> Any:
    from tokenizers import ByteLevelBPETokenizer
    from transformers import AutoTokenizer

    if vocabulary == GPT2_VOCABULARY:
        return AutoTokenizer.from_pretrained(PRETRAINED).backend_tokenizer
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(map(bytes.decode, part_of(files(), False)), vocabulary, show_progress=False)
    return tokenizer


@cache
def tokens(files: Files, vocabulary: int, held_out: bool) -> Tensor:
    """A vocabulary of GPT-2's size is GPT-2's own, and any other is learned from the training text."""
    text = b"\n".join(part_of(files(), held_out)).decode()
    return torch.tensor(_tokenizer(files, vocabulary).encode(text).ids)


class LanguageModel(nn.Module):
    """Maps rows of tokens to their mean loss, without dropout."""

    def __init__(self, make: Callable[[], nn.Module], seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.model = make().eval()

    def forward(self, rows: Tensor) -> Tensor:
        return F.cross_entropy(self.model(rows[:, :-1], use_cache=False).logits.flatten(0, 1), rows[:, 1:].flatten())


def new_model(family: str, vocabulary: int, width: int, tied: bool) -> nn.Module:
    from transformers import AutoConfig, AutoModelForCausalLM

    own = {"gpt2": {"activation_function": "gelu"}, "llama": {"intermediate_size": width * 5 // 2}}
    config = AutoConfig.for_model(
        family,
        vocab_size=vocabulary,
        hidden_size=width,
        num_hidden_layers=LAYERS,
        num_attention_heads=max(2, width // HEAD_WIDTH),
        max_position_embeddings=CONTEXT,
        tie_word_embeddings=tied,
        bos_token_id=0,
        eos_token_id=0,
        **own[family],
    )
    return AutoModelForCausalLM.from_config(config)
