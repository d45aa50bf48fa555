"""What the study trains: language models with subwords or bytes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.quality import subwords, task
from benchmarks.quality.subwords import GPT2_VOCABULARY, Files, LanguageModel, perl_manual, python_manual
from benchmarks.quality.task import BYTES, CONTEXT, Recipe, Task


@dataclass(frozen=True)
class Workload:
    model: Callable[[int], nn.Module]  # from a seed; it maps a batch of rows to their mean loss
    rows: Callable[[bool], Tensor]  # all samples, for training or held out
    batch: int = task.BATCH  # rows in one step of one learner
    held_out_rows: int = task.HELD_OUT_SEQUENCES
    context: int = CONTEXT  # tokens that are predicted in a row
    recipe: Recipe = task.RECIPE

    def batches(self, seed: int, size: int) -> Callable[[], Tensor]:
        return partial(draw, self.rows(False), size, torch.Generator().manual_seed(seed))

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
    return Workload(partial(task.Model, one), lambda held_out: _windows(task.text(one, held_out)))


def _subword_rows(files: Files, vocabulary: int, context: int, held_out: bool) -> Tensor:
    return _windows(subwords.tokens(files, vocabulary, held_out), context)


def from_scratch(
    family: str, vocabulary: int, files: Files = python_manual, *, width: int = 256, tied: bool = True, batch: int = 4
) -> Workload:
    return Workload(
        partial(LanguageModel, partial(subwords.new_model, family, vocabulary, width, tied)),
        partial(_subword_rows, files, vocabulary, subwords.CONTEXT),
        batch,
        held_out_rows=24 * batch,
        context=subwords.CONTEXT,
        recipe=Recipe(weight_decay=0.1, warmup_steps=30, last_share=0.1),
    )


def _small() -> Workload:
    """It is cheap enough for 64 learners and for long runs, and its tables are still most of its weights."""
    shape = replace(BYTES, width=64, depth=2, vocabulary=1024)
    rows = partial(_subword_rows, shape.files, shape.vocabulary, CONTEXT)
    return Workload(partial(task.Model, shape), rows, batch=4, held_out_rows=384)


WORKLOADS = {
    "gpt": _language(BYTES),
    "gpt-wide": _language(replace(BYTES, width=256, depth=2)),
    "gpt2-2k": from_scratch("gpt2", 2048),
    "llama-4k": from_scratch("llama", 4096, task.python_sources, tied=False),
    "llama-1k": replace(from_scratch("llama", 1024, perl_manual, width=64, tied=False, batch=2), held_out_rows=96),
    "gpt2-50k": from_scratch("gpt2", GPT2_VOCABULARY, batch=2),
    "llama-50k": from_scratch("llama", GPT2_VOCABULARY, tied=False, batch=2),
    "small": _small(),
    "gpt2-16k": from_scratch("gpt2", 16384, task.python_sources, width=64, batch=2),  # the least whose table is split
}
