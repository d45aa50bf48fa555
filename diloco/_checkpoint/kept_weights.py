"""Reads a joined site's copy of the global weights, without torch and one tensor at a time."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from diloco._base.light import light
from diloco._base.safetensors import read_head
from diloco._checkpoint.export.model_file import ExportedTensor, ModelFile
from diloco._checkpoint.export.to_file import drafted
from diloco._checkpoint.manifest import WEIGHTS, Checkpoint

Values = NDArray[np.float32]


class KeptWeights:
    """Maps a copy's files, and so outlasts their removal. Raises ValueError or LookupError if they are damaged."""

    def __init__(self, copy: Checkpoint) -> None:
        self._parts: dict[str, list[tuple[Values, list[list[int]] | None]]] = {}
        for manifest in copy.manifests:
            for name, values in _mapped(manifest.objects[WEIGHTS].file):
                self._parts.setdefault(name, []).append((values, manifest.metadata.get("places", {}).get(name)))

    def tensor(self, name: str) -> Values:
        """Returns a whole tensor, flat and as it travels."""
        whole = None
        for values, place in self._parts[name]:
            if place is None:
                return values.ravel()
            offset, shape = place
            whole = np.full(shape, np.nan, np.float32) if whole is None else whole
            if values.size:
                whole[tuple(slice(at, at + size) for at, size in zip(offset, values.shape, strict=True))] = values
        if whole is None or np.isnan(whole).any():  # Global weights are finite.
            raise ValueError(f"the parts of this site's copy do not cover the tensor '{name}'")
        return whole.ravel()


def export(copy: Checkpoint, file: Path) -> None:
    """Writes the file that `diloco export` would have got from the syncer."""
    tensors, fixed, _ = light.model_in(copy.metadata["outline"])
    model, kept = ModelFile([ExportedTensor(*one) for one in tensors], fixed), KeptWeights(copy)
    with drafted(model, file, copy.path.parents[1]) as draft:
        for name in model.specs:
            draft.write_f32(name, 0, kept.tensor(name).tobytes())


def _mapped(file: Path) -> Iterator[tuple[str, Values]]:
    """Yields a file's tensors as views. The safetensors library would copy each tensor for numpy."""
    data, (head, begin) = np.memmap(file, mode="r"), read_head(file)
    for name, entry in head.items():
        shape, start = entry["shape"], begin + entry["data_offsets"][0]
        yield name, np.frombuffer(data, np.float32, math.prod(shape), start).reshape(shape)
