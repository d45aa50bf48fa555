"""A joined site's copy of the global weights, in float32 and in the form in which they travel."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

import safetensors.torch
from torch import Tensor

from diloco._native import _C
from diloco._shelf import Copy
from diloco._values.forms import Stored
from diloco.recovery.parcel import Shard, joined
from diloco.recovery.safetensors_header import lay_out

COPIES_KEPT = 2


def pieces_of(tensors: Mapping[str, Tensor]) -> Iterator[bytes | memoryview]:
    """Those of a safetensors file."""
    head, places = lay_out({name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}, {})
    yield head
    for name in places:
        yield tensors[name].reshape(-1).numpy().data


def reader_of(copy: Copy) -> Callable[[str], Tensor]:
    """It gives a whole tensor by its name. The files are mapped, so only that tensor takes memory."""
    shards: dict[str, list[Tensor | Shard]] = {}
    for file, note in zip(copy.files, copy.notes, strict=True):
        for name, values in safetensors.torch.load_file(file).items():
            place = note.get("places", {}).get(name)
            shards.setdefault(name, []).append(Shard(values, *place) if place else values)
    return lambda name: joined(shards[name])


def weights_of(copy: Copy) -> list[Stored]:
    return _C.kept_weights(copy.note["outline"], reader_of(copy))
