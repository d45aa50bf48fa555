"""What an iterable dataset can do, by the conventions of torchdata and of Hugging Face's datasets."""

from __future__ import annotations

import base64
import copy
import hashlib
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from diloco._model.state.serialise import as_bytes, pack, unpack

_FIELDS = ("_ex_iterable", "_distributed", "_starting_state_dict")
_CUTS, _BUFFER = ("SkipExamplesIterable", "TakeExamplesIterable"), "BufferShuffledExamplesIterable"
_REPEAT, _REPLAYED = "RepeatExamplesIterable", "ReplayedShuffle"


def files_of(dataset: Any) -> int:
    """Returns into how many parts its shard() can divide it, or 0."""
    files = getattr(dataset, "num_shards", 0)
    return files if isinstance(files, int) and callable(getattr(dataset, "shard", None)) else 0


def sizes_of_files(dataset: Any) -> list[int]:
    """Returns the bytes of each file of a Hugging Face stream if they are all on a disk, and otherwise nothing."""
    lists = (value for stage in _pipeline(dataset) for value in getattr(stage, "kwargs", {}).values())
    for paths in (one for one in lists if isinstance(one, list) and len(one) == files_of(dataset)):
        if all(isinstance(path, str | os.PathLike) and os.path.isfile(path) for path in paths):
            return list(map(os.path.getsize, paths))
    return []


def divides_by_file(dataset: Any) -> bool:
    return files_of(dataset) > 0 and node_of(dataset) is None and not is_cut(dataset)


def check_readable(dataset: Any) -> None:
    """Raises if Hugging Face has renamed a private field, which would make the functions below answer no."""
    module = sys.modules.get("datasets.iterable_dataset")
    if module is None or not isinstance(dataset, module.IterableDataset):
        return
    missing = [name for name in _FIELDS if not hasattr(dataset, name)]
    missing += [name for name in (*_CUTS, _BUFFER, "_BaseExamplesIterable") if not hasattr(module, name)]
    missing += [_REPEAT] * (hasattr(dataset, "repeat") and not hasattr(module, _REPEAT))
    if missing or not is_cut(dataset.take(1).shuffle(0)):
        raise RuntimeError(
            f"datasets {sys.modules['datasets'].__version__} does not show whether this stream holds samples out "
            f"({', '.join(missing) or 'ex_iterable'} is missing). Install datasets 5.2, or a newer diloco"
        )


@contextmanager
def without_pause() -> Iterator[None]:
    """Turns off the 5 s that Hugging Face sleeps when a shuffled stream ends, as each file does."""
    config: Any = sys.modules.get("datasets.config")
    if pause := getattr(config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0):
        config.SLEEP_TIME_ON_THREADS_SHUTDOWN = 0
    try:
        yield
    finally:
        if pause:
            config.SLEEP_TIME_ON_THREADS_SHUTDOWN = pause


def has_own_files(dataset: Any) -> bool:
    """Whether it has files and is not Hugging Face's."""
    return files_of(dataset) > 0 and not hasattr(dataset, "_starting_state_dict")


def node_of(dataset: Any) -> int | None:
    """Returns the rank that split_dataset_by_node() was given."""
    return getattr(getattr(dataset, "_distributed", None), "rank", None)


def is_cut(dataset: Any) -> bool:
    """Whether it uses skip() or take(). These select other samples after shard(), such as held-out ones."""
    return not _stages(dataset).isdisjoint(_CUTS)


def loaded_state(dataset: Any) -> dict[str, Any] | None:
    """Returns what the script has given to the load_state_dict() of a Hugging Face dataset."""
    return getattr(dataset, "_starting_state_dict", None)


def has_unsaved_buffer(dataset: Any) -> bool:
    return _stages(dataset) & {_BUFFER, _REPLAYED} == {_BUFFER}


def with_exact_state(dataset: Any) -> Any:
    """Returns an equal stream whose state loses no shuffle buffer, or the stream itself if that cannot be done."""
    if not has_unsaved_buffer(dataset) or "_ex_iterable" not in vars(dataset) or loaded_state(dataset):
        return dataset
    from diloco._learner.data.replayed_shuffle import with_replayed_shuffle

    return with_replayed_shuffle(dataset)


def without_repetition(dataset: Any) -> tuple[Any, int]:
    """Returns one pass of a stream and the number of its passes. After shard(), repeat() would repeat each file."""
    if _REPEAT not in _stages(dataset) or has_own_files(dataset):
        return dataset, 1
    once, passes = dataset.shard(1, 0), 1  # copy.copy() would share its attributes.
    stage = vars(once)["_ex_iterable"] = copy.copy(_pipeline(dataset)[0])
    while hasattr(stage, "ex_iterable"):
        if type(stage).__name__ == _REPEAT and (stage.num_times is None or stage.num_times > 1):
            passes, stage.num_times = passes * (stage.num_times or sys.maxsize), 1
        stage.ex_iterable = copy.copy(stage.ex_iterable)
        stage = stage.ex_iterable
    return once, passes


def has_endless_part(dataset: Any) -> bool:
    """Whether repeat(None) applies to a part of a mixture, from which it cannot be taken off."""
    return any(getattr(stage, "num_times", 1) is None for stage in _pipeline(without_repetition(dataset)[0]))


def _stages(dataset: Any) -> set[str]:
    return {type(stage).__name__ for stage in _pipeline(dataset)}


def _pipeline(dataset: Any) -> list[Any]:
    stages = [getattr(dataset, "_ex_iterable", None)]
    for stage in stages:
        stages += [stage.ex_iterable] if stage and hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", [])
    return stages


def packed_states(*holders: Any) -> str:
    """Returns the states of a dataset and of its iterator, or "" if they have none that can be stored."""
    try:
        states = [one.state_dict() if hasattr(one, "load_state_dict") else None for one in holders]
        return as_text(states) if any(one is not None for one in states) else ""
    except (AttributeError, TypeError, NotImplementedError):  # It has none yet, needs arguments, or is no plain data.
        return ""


def as_text(states: list[Any]) -> str:
    return base64.b64encode(as_bytes(pack(states))).decode()


def unpacked_states(packed: str) -> list[Any]:
    return list(unpack(base64.b64decode(packed)))


def digest_of(samples: list[Any]) -> str:
    """Returns a digest that is equal for equal samples in any process, and for all that cannot be read."""
    try:
        return hashlib.blake2b(repr(_plain(samples)).encode(), digest_size=8).hexdigest()
    except (TypeError, ValueError, RuntimeError):
        return "unknown"


def _plain(value: Any) -> Any:
    """Returns a value's contents, in types whose repr() is complete and has no address."""
    if isinstance(value, str | bytes | int | float | None):
        return value
    if isinstance(value, Tensor):
        return value.to_dense().tolist()
    if isinstance(value, Mapping | list | tuple):
        return [_plain(item) for item in (value.items() if isinstance(value, Mapping) else value)]
    if isinstance(value, set | frozenset):
        return sorted(repr(_plain(item)) for item in value)
    for method in ("tolist", "tobytes", "__fspath__", "__getstate__"):  # arrays, images, paths and other objects
        if hasattr(value, method):
            return _plain(getattr(value, method)())
    return _plain(getattr(value, "__dict__", None) or None)  # In Python 3.10, not every object has __getstate__().
