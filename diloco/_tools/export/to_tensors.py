"""A download into f32 tensors, for callers that need the weights unrounded."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from diloco._tools.export.download import Download, Downloaded, Sink
from diloco._values.forms import Stored


def to_tensors(download: Download, held: Mapping[str, Tensor] = {}) -> tuple[list[Stored], Downloaded]:
    """The weights as `read_stored_weights` gives them. Pieces that `held` has in that form are not downloaded."""
    specs = {spec.name: spec._replace(dtype="float32", buffer=False) for spec in download.specs}
    tensors = {name: torch.empty(spec.shape, dtype=torch.float32) for name, spec in specs.items()}
    known = {name: _bytes_of(held[name]) for name in held.keys() & specs if held[name].shape == tensors[name].shape}

    def read(name: str, start: int, size: int) -> bytes:
        return bytes(known[name][start : start + size]) if name in known else b""

    def write(name: str, start: int, data: bytes) -> None:
        _bytes_of(tensors[name])[start : start + len(data)] = data

    done = download.into(Sink(specs, read, write))
    weights = [
        (spec.name, tensors[spec.name], spec.aliases, f"buffer {spec.dtype}" if spec.buffer else spec.dtype)
        for spec in download.specs
    ]
    for name, text in download.fixed.items():
        if packed := text.partition(" ")[2]:
            weights.append((name, torch.empty(0), [], f"mask {packed}"))
    return weights, done


def _bytes_of(tensor: Tensor) -> memoryview:
    return tensor.float().numpy().ravel().view("uint8").data
