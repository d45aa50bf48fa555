"""Writes the global model as a safetensors file."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import torch

from diloco._base.safetensors import lay_out
from diloco._checkpoint.atomic import replacing
from diloco._model.values.forms import Stored, restored


def write_safetensors(path: Path, weights: Iterable[Stored]) -> None:
    """Writes each tensor once, in its parameter's dtype.

    Other names of a tied one are in the metadata, as `safetensors.torch.save_model` has them and `load_model` wants
    them. One tensor at a time is in memory twice.
    """
    by_name = {name: (tensor, getattr(torch, dtype), aliases) for name, tensor, aliases, dtype in restored(weights)}
    head, places = lay_out(
        {name: (dtype, tensor.shape) for name, (tensor, dtype, _) in by_name.items()},
        {alias: name for name, (_, _, aliases) in by_name.items() for alias in aliases},
    )
    with replacing(path) as draft, draft.open("wb") as out:
        out.write(head)
        for tensor, dtype, _ in (by_name[name] for name in places):
            out.write(tensor.to(dtype).reshape(-1).view(torch.uint8).numpy().data)
