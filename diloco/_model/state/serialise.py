"""A state as bytes and back, without pickle: a safetensors file with the tensors, and one more named "tree" that holds
everything else as JSON. Reading it makes plain data and runs nothing."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from diloco._base.safetensors import DTYPES, lay_out
from diloco._model.dist.parallelism import box_of
from diloco._model.dtensor import is_sharded, local
from diloco._model.host_memory import discard
from diloco._model.native import _C
from diloco._model.parameters import Parameter, has_plain_storage

TORCH_DTYPES = [getattr(torch, name) for name in DTYPES]


@dataclass(frozen=True)
class Shard:
    """Holds one rank's part of a tensor of `shape`, from `offset` on. Flat values have a flat offset."""

    values: Tensor
    offset: Sequence[int]
    shape: Sequence[int]


@dataclass(frozen=True)
class Rounded:
    """Has the tensors in `value` stored as bfloat16. With `is_consumed`, pack() discards each when it has copied it."""

    value: Any
    is_consumed: bool = False


class _StoredEntry(NamedTuple):
    tensor: Tensor
    dtype: torch.dtype
    is_consumed: bool = False


@dataclass(frozen=True)
class Wrapped:
    """A tensor subclass as plain data, such as a quantised moment: its class by name and the tensors that it wraps."""

    kind: str
    inner: dict[str, Tensor]
    context: Any
    shape: Sequence[int]
    stride: Sequence[int]

    def rebuilt(self) -> Tensor:
        """Makes the tensor again. Raises ValueError unless this process has already imported its class."""
        kinds: list[Any] = [Tensor]
        for kind in kinds:
            kinds += kind.__subclasses__()
            if _kind_name(kind) == self.kind and hasattr(kind, "__tensor_unflatten__"):
                inner = {name: tensor.clone() for name, tensor in self.inner.items()}
                made: Tensor = kind.__tensor_unflatten__(inner, self.context, tuple(self.shape), tuple(self.stride))
                return made
        raise ValueError(f"its state has tensors of class {self.kind}, which this process has not imported")


def _kind_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


@torch.no_grad()
def pack(tree: Any, allocate: Callable[[int], _C.Buffer] = _C.Buffer) -> _C.Buffer:
    """Copies every tensor once, from wherever it is; of a DTensor this rank's Shard. TypeError for anything but dense
    tensors, numpy values, numbers, text, bytes, None, and lists, tuples and dictionaries of them."""
    head, places, entries = _laid_out(tree)
    packed = allocate(len(head) + max(place.stop for place in places.values()))
    room = as_tensor(packed)
    room[: len(head)] = as_tensor(bytearray(head))
    room = room[len(head) :]
    for name, (tensor, dtype, is_consumed) in entries.items():
        room[places[name]].view(dtype).view(tensor.shape).copy_(tensor)
        if is_consumed:
            discard(tensor)
    return packed


def stream(tree: Any) -> tuple[int, Iterator[bytes | memoryview]]:
    """Returns the size and the pieces of what pack() would make. It reads each tensor only when its turn has come."""
    head, places, entries = _laid_out(tree)

    def pieces() -> Iterator[bytes | memoryview]:
        yield head
        for tensor, dtype, _ in map(entries.__getitem__, places):
            dense = tensor.detach().to("cpu", dtype).contiguous()
            yield dense.as_strided([dense.numel()], [1]).view(torch.uint8).numpy().data

    return len(head) + max(place.stop for place in places.values()), pieces()


def _laid_out(tree: Any) -> tuple[bytes, dict[str, slice], dict[str, _StoredEntry]]:
    entries: dict[str, _StoredEntry] = {}
    text = json.dumps(_encode(tree, entries)).encode()
    entries["tree"] = _StoredEntry(as_tensor(bytearray(text)), torch.uint8)
    return *lay_out({name: (one.dtype, one.tensor.shape) for name, one in entries.items()}, {}), entries


def unpack(packed: bytes | Path) -> Any:
    """Returns what was packed, on the CPU. A file is mapped. Raises ValueError if it is no serialised state."""
    try:
        tensors = safetensors.torch.load_file(packed) if isinstance(packed, Path) else safetensors.torch.load(packed)
        return _decode(json.loads(tensors["tree"].numpy().tobytes()), tensors)
    except Exception as error:  # of three libraries, about bytes from anywhere
        raise ValueError(f"its state cannot be read ({type(error).__name__}: {error})") from error


def as_tensor(buffer: _C.Buffer | bytearray, dtype: torch.dtype = torch.uint8) -> Tensor:
    """Views the buffer as a flat tensor."""
    return torch.frombuffer(buffer, dtype=dtype) if len(buffer) else torch.empty(0, dtype=dtype, device="cpu")


def as_bytes(buffer: _C.Buffer) -> bytes:
    return as_tensor(buffer).numpy().tobytes()


def joined(parts: Sequence[Any]) -> Any:
    """Joins the trees of an island's parts, and their Shards. A part has None for another pipeline stage's values."""
    parts = [part for part in parts if part is not None] or [None]
    first = parts[0]
    if isinstance(first, dict):
        return type(first)({key: joined([part[key] for part in parts]) for key in first})
    if isinstance(first, list | tuple):
        return type(first)(joined(each) for each in zip(*parts, strict=True))
    if not isinstance(first, Shard):
        return first
    if sum(part.values.numel() for part in parts) < math.prod(first.shape):
        raise ValueError(f"its ranks' shards do not add up to a tensor of shape {tuple(first.shape)}")
    full = first.values.new_zeros(tuple(first.shape))
    for part in parts:
        box = tuple(slice(at, at + size) for at, size in zip(part.offset, part.values.shape, strict=True))
        (full.view(-1) if part.values.dim() == 1 else full)[box] = part.values
    return full


def tensors_in(tree: Any) -> Iterator[Tensor]:
    if isinstance(tree, Tensor):
        yield tree
    elif isinstance(tree, Wrapped):
        yield from tensors_in(tree.inner)
    elif isinstance(tree, Mapping | list | tuple):
        for value in tree.values() if isinstance(tree, Mapping) else tree:
            yield from tensors_in(value)


def _encode(value: Any, entries: dict[str, _StoredEntry], within: Rounded | None = None) -> Any:
    """Keeps JSON's scalars as they are, and turns all else into [kind, content...]."""

    def node(kind: str, *content: Any) -> list[Any]:
        return [kind, *(_encode(one, entries, within) for one in content)]

    match value:
        case None | bool() | int() | float() | str():
            return value
        case Tensor() if is_sharded(value) and not has_plain_storage(local(value)):
            raise TypeError(f"expected plain tensors as the shards of a DTensor, got {type(local(value)).__name__}")
        case Tensor() if is_sharded(value):
            return node("shard", local(value), box_of(Parameter("of a state", value))[0], value.shape)
        case Tensor() if hasattr(value, "__tensor_flatten__"):
            names, context = value.__tensor_flatten__()
            inner = {name: getattr(value, name) for name in names}
            return node("wrapped", _kind_name(type(value)), inner, context, value.shape, value.stride())
        case Wrapped():
            return node("wrapped", value.kind, value.inner, value.context, value.shape, value.stride)
        case torch.dtype():
            return node("dtype", str(value))
        case Tensor() if value.is_complex():
            return node("complex", torch.view_as_real(value))
        case Tensor() if has_plain_storage(value) and value.dtype in TORCH_DTYPES:
            name = str(len(entries))
            entries[name] = (
                _StoredEntry(value, torch.bfloat16, within.is_consumed) if within else _StoredEntry(value, value.dtype)
            )
            return node("tensor", name)
        case Rounded():
            return _encode(value.value, entries, value)
        case Shard():
            return node("shard", value.values, value.offset, value.shape)
        case bytes():
            return node("bytes", as_tensor(bytearray(value)))
        case np.ndarray() if value.dtype.kind in "biufc":
            return node("array", value.tobytes(), value.dtype.str, value.shape)
        case np.generic():
            return _encode(value.item(), entries)
        case Mapping():
            return node("counter" if isinstance(value, Counter) else "dict", *value.items())
        case list() | tuple():
            return node("list" if isinstance(value, list) else "tuple", *value)
    raise TypeError(
        f"expected dense tensors, numbers, text, and lists and dictionaries of them, got {type(value).__name__}"
    )


def _decode(node: Any, tensors: dict[str, Tensor]) -> Any:
    if not isinstance(node, list):
        return node
    match [_decode(one, tensors) for one in node]:
        case ["tensor", name]:
            return tensors[name]
        case ["shard", values, offset, shape]:
            return Shard(values, offset, shape)
        case ["wrapped", kind, inner, context, shape, stride]:
            return Wrapped(kind, inner, context, shape, stride)
        case ["dtype", name]:
            return {str(dtype): dtype for dtype in TORCH_DTYPES}[name]
        case ["complex", values]:
            return torch.view_as_complex(values.clone())
        case ["bytes", values]:
            return values.numpy().tobytes()
        case ["array", data, dtype, shape]:
            return np.frombuffer(data, dtype).reshape(shape).copy()
        case ["counter", *items]:
            return Counter(dict(items))
        case ["dict", *items]:
            return dict(items)
        case ["list", *items]:
            return items
        case ["tuple", *items]:
            return tuple(items)
    raise ValueError(f"unknown entry {str(node)[:60]}")
