"""Where the run's tensors lie in the exported file, and in which form they travel."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from diloco._base.safetensors import DTYPES, lay_out


class ExportedTensor(NamedTuple):
    """A tensor as the syncer describes it. A last dimension has an integer's bytes, or a complex number's parts."""

    name: str
    shape: list[int]
    dtype: str
    aliases: list[str]
    buffer: bool

    @property
    def number_dtype(self) -> str:
        """What one number that travels becomes in the file."""
        return self.dtype if "float" in self.dtype else "float32" if self.dtype == "complex64" else "uint8"

    @property
    def number_bytes(self) -> int:
        return DTYPES[self.number_dtype].itemsize

    @property
    def file_shape(self) -> list[int]:
        return self.shape if "float" in self.dtype else self.shape[:-1]

    @property
    def plain(self) -> bool:
        """Whether the syncer can send the file's own bytes. That spares the import of numpy."""
        return not self.buffer and self.dtype != "float64"

    @property
    def wire_dtype(self) -> str:
        return self.dtype if self.plain else "float32"

    def to_file(self, travelled: bytes) -> bytes:
        if self.plain:
            return travelled
        from diloco._checkpoint.export import numbers

        return bytes(numbers.to_file(travelled, self.number_dtype, buffer=self.buffer))

    def from_file(self, stored: bytes) -> bytes:
        if self.plain:
            return stored
        from diloco._checkpoint.export import numbers

        return numbers.from_file(stored, self.number_dtype, buffer=self.buffer)


class ModelFile:
    """Lays out the same file as `write_safetensors` makes. Raises ValueError for a buffer in an unknown form."""

    def __init__(self, specs: Iterable[ExportedTensor], fixed: Mapping[str, str]) -> None:
        self.specs = {spec.name: spec for spec in specs}
        for spec in self.specs.values():
            if spec.dtype not in DTYPES or spec.dtype.startswith("float8") or not _fills_its_place(spec):
                raise _unknown_form(spec.name, f"{spec.dtype} {spec.shape}")
        tensors = {spec.name: (spec.dtype, spec.file_shape) for spec in self.specs.values()}
        aliases = {alias: spec.name for spec in self.specs.values() for alias in spec.aliases}
        constants = {}
        for name, text in fixed.items():
            if (packed := text.partition(" ")[2]) and name not in tensors:
                from diloco._checkpoint.export import masks

                try:
                    mask = masks.unpack(packed)
                except ValueError as error:
                    raise _unknown_form(name, repr(error)) from None
                tensors[name], constants[name] = (mask.dtype, mask.shape), mask.data.tobytes()
                aliases |= dict.fromkeys(mask.aliases, name)
        self.frozen = fixed.keys() - tensors.keys()  # The run knows only their digests.
        head, places = lay_out(tensors, aliases)
        self.starts = {name: len(head) + place.start for name, place in places.items()}
        self.known = [(0, head), *((self.starts[name], data) for name, data in constants.items())]  # with their starts
        self.parameters = sum(math.prod(spec.shape) for spec in self.specs.values() if not spec.buffer)


def _fills_its_place(spec: ExportedTensor) -> bool:
    return math.prod(spec.shape) * spec.number_bytes == math.prod(spec.file_shape) * DTYPES[spec.dtype].itemsize


def _unknown_form(name: str, found: str) -> ValueError:
    return ValueError(
        f"buffer '{name}' is not stored in a form that this version knows ({found}); use the version of diloco that "
        "the learners have"
    )
