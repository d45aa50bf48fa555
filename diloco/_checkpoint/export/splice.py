"""Makes a safetensors file from the tensors of others, without loading them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError, safe_open

from diloco._base.safetensors import DTYPES, lay_out, read_head
from diloco._checkpoint.atomic import replacing

_PIECE = 4 << 20
_NAMES = {dtype.code: name for name, dtype in DTYPES.items()}


class StoredTensor(NamedTuple):
    dtype: str
    shape: list[int]
    file: Path
    ranges: Sequence[range]  # of its bytes


def metadata_of(file: Path) -> dict[str, str]:
    """Returns a file's metadata. Raises ValueError if the head does not fit the file."""
    try:
        with safe_open(file, "numpy") as opened:
            return dict(sorted((opened.metadata() or {}).items()))
    except SafetensorError as error:
        raise ValueError(f"{file} is damaged ({error}); remove it, and the next training writes it again") from None


def tensors_in(file: Path) -> dict[str, StoredTensor]:
    metadata_of(file)
    head, begin = read_head(file)
    if unknown := {one["dtype"] for one in head.values()} - _NAMES.keys():
        raise ValueError(f"expected the dtypes of a model in {file}, got {min(unknown)}")
    return {
        name: StoredTensor(
            _NAMES[one["dtype"]], one["shape"], file, [range(*(begin + at for at in one["data_offsets"]))]
        )
        for name, one in head.items()
    }


def splice(file: Path, tensors: Mapping[str, StoredTensor], metadata: Mapping[str, str]) -> None:
    """Writes the tensors. The file is replaced atomically, so it may be one of the sources."""
    head, places = lay_out({name: (one.dtype, one.shape) for name, one in tensors.items()}, metadata)
    with replacing(file) as draft, draft.open("wb") as out:
        out.write(head)
        for name in places:
            with tensors[name].file.open("rb") as source:
                for part in tensors[name].ranges:
                    source.seek(part.start)
                    out.writelines(source.read(min(_PIECE, part.stop - at)) for at in part[::_PIECE])
