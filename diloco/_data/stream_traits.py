"""What an iterable dataset can do, by the conventions of torchdata and of Hugging Face's datasets."""

from __future__ import annotations

import base64
import hashlib
import io
import pickle
from typing import Any

from torch import Tensor

from diloco.recovery.parcel import as_bytes, pack, unpack


def files_of(dataset: Any) -> int:
    """Into how many parts its shard() can divide it, or 0."""
    files = getattr(dataset, "num_shards", 0)
    return files if isinstance(files, int) and callable(getattr(dataset, "shard", None)) else 0


def node_of(dataset: Any) -> int | None:
    """The rank that split_dataset_by_node() was given."""
    return getattr(getattr(dataset, "_distributed", None), "rank", None)


def is_cut(dataset: Any) -> bool:
    """Whether it uses skip() or take(). These select other samples after shard(), such as held-out ones."""
    return not _stages(dataset).isdisjoint({"SkipExamplesIterable", "TakeExamplesIterable"})


def loaded_state(dataset: Any) -> dict[str, Any] | None:
    """What the script has given to the load_state_dict() of a Hugging Face dataset."""
    return getattr(dataset, "_starting_state_dict", None)


def live_state(dataset: Any) -> dict[str, Any] | None:
    """What the state_dict() of a Hugging Face dataset copies."""
    return getattr(dataset, "_state_dict", None) if hasattr(dataset, "_starting_state_dict") else None


def has_unsaved_buffer(dataset: Any) -> bool:
    return "BufferShuffledExamplesIterable" in _stages(dataset)


def _stages(dataset: Any) -> set[str]:
    stages = [getattr(dataset, "_ex_iterable", None)]
    for stage in stages:
        stages += [stage.ex_iterable] if stage and hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", [])
    return {type(stage).__name__ for stage in stages}


def packed_states(*holders: Any) -> str:
    """Those of a dataset and of its iterator, or "" if they have none that can be stored."""
    try:
        states = [one.state_dict() if hasattr(one, "load_state_dict") else None for one in holders]
        return as_text(states) if any(one is not None for one in states) else ""
    except (AttributeError, TypeError, NotImplementedError):  # It has none yet, needs arguments, or is no plain data.
        return ""


def as_text(states: list[Any]) -> str:
    return base64.b64encode(as_bytes(pack(states))).decode()


def unpacked_states(packed: str) -> list[Any]:
    return list(unpack(base64.b64decode(packed)))


class _ByValue(pickle.Pickler):
    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, Tensor):  # Its pickle has its address.
            return value.to_dense().tolist()
        return sorted(map(repr, value)) if isinstance(value, set | frozenset) else None


def digest_of(samples: list[Any]) -> str:
    """It is equal for equal samples in any process, and for all that cannot be pickled."""
    pickler = _ByValue(file := io.BytesIO())
    pickler.fast = True  # Otherwise the bytes depend on which objects are identical.
    try:
        pickler.dump(samples)
    except (pickle.PicklingError, AttributeError, TypeError, ValueError, RuntimeError):
        return "unknown"
    return hashlib.blake2b(file.getvalue(), digest_size=8).hexdigest()
