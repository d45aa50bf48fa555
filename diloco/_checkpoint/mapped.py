"""Reads a site's copy of the global weights one tensor at a time, without torch."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from diloco._base.light import light
from diloco._base.safetensors import read_head
from diloco._checkpoint.manifest import WEIGHTS, Checkpoint

Values = NDArray[np.float32]


class MappedWeights:
    """Maps a state directory that has one version of each fragment, and so outlasts its removal. It verifies nothing.

    Raises OSError, ValueError or LookupError if the files are damaged.
    """

    def __init__(self, folder: Path) -> None:
        manifest, files = light.stored_objects(folder)
        self.outline = (folder / manifest).read_text()
        tensors, _, fragments = light.model_in(self.outline)
        self.shapes = {name: shape for name, shape, *_ in tensors}
        self._blocks: dict[str, dict[int, Values]] = {name: {} for name in self.shapes}
        by_fragment = {int(file.split("-")[1]): folder / file for file in files}
        for index, (_, blocks) in enumerate(fragments):
            data, at = np.memmap(by_fragment[index], mode="r"), read_head(by_fragment[index])[1]
            for name, first, numel in blocks:
                self._blocks[name][first] = np.frombuffer(data, np.float32, numel, at)
                at += 4 * numel

    def tensor(self, name: str) -> Values:
        """Returns a whole tensor, flat and as it travels."""
        blocks = [values for _, values in sorted(self._blocks[name].items())]
        return blocks[0] if len(blocks) == 1 else np.concatenate(blocks)


class Parts:
    """Reads a copy that is in parts, for the sole purpose of joining them. Raises ValueError or LookupError.

    No rank of a sharded island has whole tensors, so each hands its part over in a file. Releases up to 0.5.0 left
    every copy in such parts.
    """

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


def _mapped(file: Path) -> Iterator[tuple[str, Values]]:
    """Yields a file's tensors as views. The safetensors library would copy each tensor for numpy."""
    data, (head, begin) = np.memmap(file, mode="r"), read_head(file)
    for name, entry in head.items():
        shape, start = entry["shape"], begin + entry["data_offsets"][0]
        yield name, np.frombuffer(data, np.float32, math.prod(shape), start).reshape(shape)
