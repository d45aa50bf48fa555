"""Fine-tuning scripts for pretrained models, at their usual settings. Their libraries are imported on first use."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality import task
from benchmarks.quality.subwords import PRETRAINED, Files, python_manual, quotations

PYTHIA, TINY_BERT = "EleutherAI/pythia-14m", "google/bert_uncased_L-2_H-128_A-2"
MINI_LM, RERANKER = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"
LENGTH, PROMPT, COMMON_TOKENS, MOST_BYTES = 16, 3, 2000, 3_000_000


@dataclass(frozen=True)
class Data:
    """A model keeps only the tokens in `vocabulary`, since its tables would otherwise take most of a run's time."""

    rows: Tensor  # of indices into the vocabulary, in a random order
    vocabulary: Tensor
    labels: Tensor | None = None


def _shuffled(count: int) -> Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def _tokenizer(base: str) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(base)


def _windows(tokenizer: Any, texts: list[bytes], length: int) -> Tensor:
    text = b" ".join(texts)[:MOST_BYTES].decode(errors="ignore")
    tokens = tokenizer(text, add_special_tokens=False, verbose=False).input_ids
    return torch.tensor(tokens).unfold(0, length, length)


def _are_common(rows: Tensor) -> Tensor:
    return torch.isin(rows, rows.flatten().bincount().argsort(stable=True)[-COMMON_TOKENS:])


@cache
def passages(base: str, files: Files) -> Data:
    rows = _windows(_tokenizer(base), files(), LENGTH + 1)
    vocabulary, rows = rows[_are_common(rows).all(1)].unique(dim=0).unique(return_inverse=True)
    return Data(rows[_shuffled(len(rows))], vocabulary)


@cache
def preferences(base: str, files: Files) -> Data:
    """Two continuations of a prompt. The first has less punctuation, which has the lowest ids, up to some noise."""
    text = passages(base, files)
    pairs = text.rows[:, :LENGTH].reshape(-1, 2, LENGTH // 2).clone()
    pairs[:, 1] = pairs[:, 1].roll(1, 0)
    pairs[:, 1, :PROMPT] = pairs[:, 0, :PROMPT]
    noise = torch.randn(len(pairs), 2, generator=torch.Generator().manual_seed(0))
    order = ((text.vocabulary[pairs] < 64).sum(2) + noise / 2).argsort(1)
    return Data(pairs.take_along_dim(order[..., None], 1), text.vocabulary)


@cache
def by_source(base: str, *sources: Files) -> Data:
    """As many passages of each source, with its number as their label."""
    tokenizer = _tokenizer(base)
    each = [_windows(tokenizer, files()[::3], LENGTH - 1) for files in sources]
    count = min(map(len, each))
    rows = F.pad(torch.cat([one[_shuffled(len(one))[:count]] for one in each]), (1, 0), value=tokenizer.cls_token_id)
    vocabulary, rows = rows.where(_are_common(rows), tokenizer.unk_token_id).unique(return_inverse=True)
    order = _shuffled(len(rows))
    return Data(rows[order], vocabulary, order // count)


class Objective(nn.Module):
    """Maps the numbers of rows to their mean loss, without dropout."""

    AUTO_CLASS = "AutoModelForCausalLM"

    def __init__(self, model: Any, data: Data) -> None:
        super().__init__()
        self.model, self.data = model.eval(), data

    def token_losses(self, rows: Tensor) -> Tensor:
        logits = self.model(rows[:, :-1], use_cache=False).logits.float()
        return F.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten(), reduction="none").view(len(rows), -1)


class Sft(Objective):
    def forward(self, numbers: Tensor) -> Tensor:
        return self.token_losses(self.data.rows[numbers]).mean()


class Dpo(Objective):
    """The reference is the model without its adapter."""

    BETA = 0.1

    def forward(self, numbers: Tensor) -> Tensor:
        with torch.no_grad(), self.model.disable_adapter():
            reference = self._margins(numbers)
        return -F.logsigmoid(self.BETA * (self._margins(numbers) - reference)).mean()

    def _margins(self, numbers: Tensor) -> Tensor:
        return self.token_losses(self.data.rows[numbers].flatten(0, 1)).sum(1).view(-1, 2).diff()


class Classification(Objective):
    AUTO_CLASS = "AutoModelForSequenceClassification"

    def forward(self, numbers: Tensor) -> Tensor:
        assert self.data.labels is not None
        return F.cross_entropy(self.model(self.data.rows[numbers]).logits.float(), self.data.labels[numbers])


@dataclass(frozen=True)
class Script:
    description: str
    base: str
    objective: type[Objective]
    data: Callable[[str], Data]  # for the tokenizer of that base
    lr: float
    lora_rank: int = 0
    batch: int = 4
    held_out_rows: int = 256  # the first ones

    def model(self, seed: int, weights: str) -> Objective:
        """`weights` is float32, bfloat16, or nf4 for QLoRA, whose adapters are in bfloat16 as TRL has them."""
        import peft
        import transformers

        transformers.logging.set_verbosity_error()
        transformers.logging.disable_progress_bar()
        data, dtype = self.data(self.base), torch.float32 if weights == "float32" else torch.bfloat16
        options: dict[str, Any] = {}
        if data.labels is not None:
            options = {"num_labels": len(data.labels.unique()), "ignore_mismatched_sizes": True}
        if weights == "nf4":
            options["quantization_config"] = transformers.BitsAndBytesConfig(
                load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype
            )
        torch.manual_seed(seed)
        model = getattr(transformers, self.objective.AUTO_CLASS).from_pretrained(self.base, dtype=dtype, **options)
        for table in {layer.weight for layer in (model.get_input_embeddings(), model.get_output_embeddings()) if layer}:
            table.data = table.data[data.vocabulary]
        if self.lora_rank:
            config = peft.LoraConfig(r=self.lora_rank, lora_alpha=16, fan_in_fan_out=self.base == PRETRAINED)
            config.modules_to_save = None if data.labels is None else ["classifier"]
            model = peft.get_peft_model(model, config)
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data = parameter.data.to(dtype)
        return self.objective(model, data)


def _kinds_of_text(base: str) -> Data:
    return by_source(base, quotations, python_manual, task.torch_docstrings, task.python_sources)


def _parts_of_torch(base: str) -> Data:
    return by_source(base, *_TORCH_PACKAGES)


_TORCH_PACKAGES = [partial(task.torch_files, f"{name}/**/*.py") for name in ("nn", "optim", "fx")]
_MANUAL = partial(passages, files=python_manual)
SCRIPTS = {
    "lora": Script("SFT with LoRA", PYTHIA, Sft, _MANUAL, 2e-4, lora_rank=16),
    "full": Script("SFT of all weights", PYTHIA, Sft, _MANUAL, 2e-5),
    "dpo": Script("DPO with LoRA", PYTHIA, Dpo, partial(preferences, files=python_manual), 1e-5, lora_rank=16),
    "classifier": Script("classifier", TINY_BERT, Classification, _kinds_of_text, 5e-5, batch=8, held_out_rows=768),
    "gpt2-lora": Script(
        "distilgpt2 with LoRA", PRETRAINED, Sft, partial(passages, files=task.torch_docstrings), 2e-4, 8, 2, 96
    ),
    "minilm": Script("MiniLM as a classifier", MINI_LM, Classification, _parts_of_torch, 2e-5, batch=8),
    # These two had no part in choosing the rule or its constants.
    "pythia-70m": Script(
        "Pythia-70M with LoRA", "EleutherAI/pythia-70m", Sft, partial(passages, files=quotations), 1e-4, 64, 4, 128
    ),
    "reranker": Script("a reranker as a classifier, with LoRA", RERANKER, Classification, _kinds_of_text, 3e-4, 16, 8),
}
