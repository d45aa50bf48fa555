"""The training scripts whose speed-up is measured. Each has the settings that suit it alone."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from benchmarks.quality import script_data as data
from benchmarks.quality import script_models as models
from benchmarks.quality import task
from benchmarks.quality.script import ADAMW, SGD, Script
from benchmarks.quality.script_models import classification, next_token, pretrained
from benchmarks.quality.subwords import PRETRAINED, perl_manual, python_manual, quotations
from benchmarks.quality.varied_scripts import VARIED

PYTHIA, PYTHIA_70M = "EleutherAI/pythia-14m", "EleutherAI/pythia-70m"
TINY_BERT = "google/bert_uncased_L-2_H-128_A-2"
MINI_LM, RERANKER = "sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2"

_PERL = partial(data.passages, PYTHIA, perl_manual)
_FULL = Script(
    "Pythia-14M, all weights", _PERL, partial(pretrained, PYTHIA), next_token, 5e-5, 4, 160, 192, optimizer=ADAMW
)
_BERT = Script(
    "BERT-Tiny, which tells the eighths of a text apart",
    partial(data.by_position, TINY_BERT, perl_manual, 8),
    partial(pretrained, TINY_BERT, labels=8),
    classification,
    lr=5e-5,
    batch=16,
    steps=320,
    held_out_rows=1024,
    optimizer=ADAMW,
)
_LLAMA = Script("a new Llama of width 96", _PERL, models.llama, next_token, 6e-4, 4, 1280, 256, 0.05, ADAMW)
PANEL = {
    "lora": replace(
        _FULL,
        description="Pythia-14M, LoRA on all linear layers",
        net=partial(pretrained, PYTHIA, r=16, lora_alpha=32, target_modules="all-linear"),
        lr=2e-4,
    ),
    "full": _FULL,
    "bert": _BERT,
    "bert-hot": replace(_BERT, description="the same at a high rate", lr=5e-4, warm_up=0.1),
    "llama": _LLAMA,
    "llama-hot": replace(_LLAMA, description="the same at a high rate", lr=4e-3),
    "lstm": Script(
        "a new LSTM on characters",
        partial(data.characters, perl_manual),
        models.Lstm,
        next_token,
        lr=2e-3,
        batch=16,
        steps=1280,
        held_out_rows=1024,
        optimizer=ADAMW,
    ),
    "convnet": Script(
        "a new convolutional classifier, with SGD and momentum",
        data.images,
        models.convnet,
        classification,
        lr=0.02,
        batch=32,
        steps=1280,
        held_out_rows=4096,
        warm_up=0.05,
        optimizer=SGD,
    ),
    "denoiser": Script(
        "a new MLP that learns flow matching",
        data.images,
        models.denoiser,
        models.flow_matching,
        lr=1e-3,
        batch=32,
        steps=1280,
        held_out_rows=4096,
        optimizer=ADAMW,
    ),
}

_PYTHON = partial(data.short_passages, PYTHIA, python_manual)
_PYTHIA_WITH_LORA = partial(pretrained, PYTHIA, r=16, lora_alpha=16)
_KINDS_OF_TEXT = quotations, python_manual, task.torch_docstrings, task.python_sources
_TORCH_PACKAGES = [partial(task.torch_files, f"{name}/**/*.py") for name in ("nn", "optim", "fx")]
SHORT = {
    "short-lora": Script("Pythia-14M, LoRA on the attention", _PYTHON, _PYTHIA_WITH_LORA, next_token, 2e-4),
    "short-full": Script("Pythia-14M, all weights", _PYTHON, partial(pretrained, PYTHIA), next_token, 2e-5),
    "dpo": Script(
        "Pythia-14M with LoRA, DPO for less punctuation",
        partial(data.preferences, PYTHIA, python_manual),
        _PYTHIA_WITH_LORA,
        models.dpo,
        lr=1e-5,
    ),
    "classifier": Script(
        "BERT-Tiny, which tells four kinds of text apart",
        partial(data.by_source, TINY_BERT, *_KINDS_OF_TEXT),
        partial(pretrained, TINY_BERT, labels=len(_KINDS_OF_TEXT)),
        classification,
        lr=5e-5,
        batch=8,
        held_out_rows=768,
    ),
    "gpt2-lora": Script(
        "distilgpt2 with LoRA, on torch's docstrings",
        partial(data.short_passages, PRETRAINED, task.torch_docstrings),
        partial(pretrained, PRETRAINED, r=8, lora_alpha=16, fan_in_fan_out=True),
        next_token,
        lr=2e-4,
        batch=2,
        held_out_rows=96,
    ),
    "minilm": Script(
        "MiniLM, which tells three of torch's packages apart",
        partial(data.by_source, MINI_LM, *_TORCH_PACKAGES),
        partial(pretrained, MINI_LM, labels=len(_TORCH_PACKAGES)),
        classification,
        lr=2e-5,
        batch=8,
    ),
    "pythia-70m": Script(
        "Pythia-70M with LoRA of rank 64, on quotations",
        partial(data.short_passages, PYTHIA_70M, quotations),
        partial(pretrained, PYTHIA_70M, r=64, lora_alpha=16),
        next_token,
        lr=1e-4,
        held_out_rows=128,
    ),
    "reranker": Script(
        "a MiniLM cross-encoder with LoRA and a new head, for the four kinds of text",
        partial(data.by_source, RERANKER, *_KINDS_OF_TEXT),
        partial(pretrained, RERANKER, labels=len(_KINDS_OF_TEXT), r=16, lora_alpha=16, modules_to_save=["classifier"]),
        classification,
        lr=3e-4,
        batch=8,
    ),
}
HELD_OUT = "pythia-70m", "reranker"  # These must have no part in choosing the preset's rule or its constants.
WITH_MUON = {
    "llama-muon": replace(_LLAMA, description="`llama` with Muon beside AdamW", lr=4e-3, muon=True),
    "denoiser-muon": replace(PANEL["denoiser"], description="`denoiser` with Muon beside AdamW", lr=8e-3, muon=True),
}
SCRIPTS = PANEL | SHORT | WITH_MUON | VARIED
