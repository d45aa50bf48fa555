"""Compares the isotropic merge with the exact SVD, on pseudo-gradients of distilbert/distilgpt2.

    .venv/bin/python benchmarks/quality/spectrum.py

Two learners make 16 steps of AdamW on Python source. Their differences pass through int4, as under preset = auto.
"""

from __future__ import annotations

import argparse
import copy
from pathlib import Path

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

from diloco._C_lab import isotropic

MODEL, LEARNERS, STEPS, LENGTH, INT4 = "distilbert/distilgpt2", 2, 16, 256, 3


def as_sent(values: Tensor) -> Tensor:
    payload, table = torch.zeros(values.numel(), dtype=torch.uint8), ([0], [values.numel()], [INT4])
    torch.ops.diloco.fragment_encode(values, payload, *table)
    torch.ops.diloco.fragment_decode(payload, values, *table)
    return values


def pseudo_gradients() -> list[Tensor]:
    start = AutoModelForCausalLM.from_pretrained(MODEL)
    tokens = AutoTokenizer.from_pretrained(MODEL).encode(Path(argparse.__file__).read_text(), verbose=False)
    sent = []
    for rows in torch.tensor(tokens[: LEARNERS * STEPS * LENGTH]).view(LEARNERS, STEPS, 1, LENGTH):
        model = copy.deepcopy(start)
        optimizer = torch.optim.AdamW(model.parameters(), 3e-4, betas=(0.9, 0.95), fused=True)
        for row in rows:
            optimizer.zero_grad()
            model(input_ids=row, labels=row).loss.backward()
            optimizer.step()
        pairs = zip(start.transformer.h.parameters(), model.transformer.h.parameters(), strict=True)
        sent.append([as_sent((before - after).detach()) for before, after in pairs if before.dim() == 2])
    return [torch.stack(members).mean(0) for members in zip(*sent, strict=True)]


def newton_schulz(values: Tensor) -> Tensor:
    """What the five iterations of a merge device make of these singular values."""
    flat = values / values.norm()
    for _ in range(5):
        flat = 3.4445 * flat - 4.7750 * flat**3 + 2.0315 * flat**5
    return flat * (flat @ values) / (flat @ flat)


def main() -> None:
    found: dict[str, list[tuple[Tensor, Tensor]]] = {}
    for mean in pseudo_gradients():
        u, values, v = torch.linalg.svd(mean, full_matrices=False)
        exact = values.mean() * u @ v
        rules = {"mean": mean, "rational": isotropic(mean), "rational in bf16": isotropic(mean, bf16=True)}
        for name, merged in (rules | {"Newton-Schulz": u * newton_schulz(values) @ v}).items():
            cosine = (merged * exact).sum() / merged.norm() / exact.norm()
            found.setdefault(name, []).append((cosine, merged.norm() / exact.norm()))
    for name, figures in found.items():
        least, most = torch.tensor(figures).aminmax(dim=0)
        print(f"{name}: cosine {least[0]:.3f} to {most[0]:.3f}, relative length {least[1]:.3f} to {most[1]:.3f}")


if __name__ == "__main__":
    main()
