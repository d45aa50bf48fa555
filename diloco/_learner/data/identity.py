"""Digests of a few samples, by which a run tells datasets apart (`SampleDigests` in wire/lease_messages.h)."""

from __future__ import annotations

import copy
import random
import re
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import cycle, islice
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset

from diloco._base.errors import Advised, log_warning
from diloco._learner.data import stream_traits as traits
from diloco._learner.data.generators import random_states_kept, seed_generators
from diloco._learner.data.strand import become_worker

_SAMPLES = _FIELDS = 8  # These are the protocol's numbers.
_SAMPLES_OF_A_FILE = 4
_FLOATS = 256  # of one field
_COMPUTED = re.compile(r"/ref_(\w+_)?logps")  # TRL computes these fields with the model, so they differ between GPUs.
_FOLDER = re.compile(r"\A(?:\w+://|/|\./|\.\./|~/)[^\n]{0,1000}/(?=[^\n/]+\Z)|\A\S{1,1000}/(?=[^\s/]+\.\w+\Z)")


def digests_of(dataset: Any, given: str | None, options: dict[str, Any]) -> list[int]:
    """Returns the dataset's digests. With workers, one of them reads it, since it may open files."""
    if given is not None:
        return [_digest(given.encode(errors="replace"))] * _SAMPLES
    try:
        with random_states_kept():
            return _read(_Probe(dataset, options.get("worker_init_fn")), options)
    except Exception as error:  # of the script's own dataset
        text = Advised(
            "the dataset's samples cannot be compared with the run's (%s)", "; give ShareLoader an identity="
        )
        log_warning("data-position", text, repr(error))
        return []


def has_one_order(stream: Any, digests: list[int], options: dict[str, Any]) -> bool:
    """Returns whether a stream begins with the same samples whenever the global generators are in the same state."""
    if not digests or any(_tells_samples_apart(digests[at : at + _SAMPLES]) for at in range(0, len(digests), _SAMPLES)):
        return True
    with random_states_kept():
        return all(_read(_OrderProbe(stream, options.get("worker_init_fn")), options))


def _tells_samples_apart(field: list[int]) -> bool:
    return len(set(field)) > 1


def name_of_file(file: Any, identity: str | None, of_dataset: list[int], options: dict[str, Any]) -> str:
    """Names a file of a stream by its first samples, without the dataset's random fields. "" if they tell nothing."""
    try:
        digests = _read(_FileProbe(file, options.get("worker_init_fn")), options)
    except Exception:  # The file's reader will raise it.
        return ""
    if identity is None:
        digests = [digest if steady else 0 for digest, steady in zip(digests, of_dataset, strict=False)]
    if all(len(set(digests[at : at + _SAMPLES])) == 1 for at in range(0, len(digests), _SAMPLES)):
        return ""
    return blake2b(repr((identity, digests)).encode(), digest_size=8).hexdigest()


def _read(probe: _Probe, options: dict[str, Any]) -> list[int]:
    if not options.get("num_workers"):
        return list(probe)
    context = options.get("multiprocessing_context")
    return list(DataLoader(probe, None, num_workers=1, multiprocessing_context=context, generator=torch.Generator()))


@dataclass
class _Probe(IterableDataset[int]):
    """Reads the same samples twice. A field that changes in any of them is random, and gets zeros."""

    dataset: Any
    prepare: Callable[[int], None] | None

    def __iter__(self) -> Iterator[int]:
        become_worker(self.dataset, (0, 1), self.prepare)
        with traits.without_pause():
            first, second = (self._trial(seed) for seed in (1, 2))
        if first.keys() == second.keys():
            for name in sorted(first)[:_FIELDS]:
                yield from first[name] if first[name] == second[name] else [0] * _SAMPLES

    def _trial(self, seed: int) -> dict[str, list[int]]:
        seed_generators(seed)
        return self._digests()

    def _digests(self) -> dict[str, list[int]]:
        samples = list(islice(cycle([_by_field(sample) for sample in self._samples()]), _SAMPLES))
        return {name: [sample.get(name, 0) for sample in samples] for name in (samples[0] if samples else ())}

    def _samples(self) -> Iterator[Any]:
        dataset = self.dataset
        if not issubclass(type(dataset), IterableDataset):
            places = [(len(dataset) - 1) * at // (_SAMPLES - 1) for at in range(_SAMPLES)]
            yield from next(iter(DataLoader(dataset, batch_sampler=[places], collate_fn=_listed)))
        elif files := traits.files_of(dataset):
            parts = files if traits.divides_by_file(dataset) else 1
            yield from islice((sample for at in range(parts) for sample in dataset.shard(parts, at)), _SAMPLES)
        else:
            state, iterator = traits.packed_states(dataset), iter(dataset)
            if state or iterator is not iter(dataset):  # Otherwise it can be read only once.
                yield from islice(iterator, _SAMPLES)
            if state:
                dataset.load_state_dict(*traits.unpacked_states(state))


class _OrderProbe(_Probe):
    """Yields 1 if two readings with one seed agree, at least in a field that differs between samples, and else 0."""

    def __iter__(self) -> Iterator[int]:
        become_worker(self.dataset, (0, 1), self.prepare, seed=1)
        with traits.without_pause():
            first, second = (_Probe(_with_own_generators(self.dataset), None)._trial(1) for _ in range(2))
        agreeing = [field for name, field in first.items() if second.get(name) == field]
        yield int(first == second or any(map(_tells_samples_apart, agreeing)))


def _with_own_generators(value: Any) -> Any:
    """Returns a copy of a stream whose reading moves none of the original's generators, or any other value as it is."""
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState | torch.Generator):
        return copy.deepcopy(value)
    if not isinstance(value, IterableDataset) or traits.files_of(value):  # Only copies of one with files are read.
        return value
    stream = copy.copy(value)
    stream.__dict__ = {name: _with_own_generators(one) for name, one in vars(value).items()}
    return stream


class _FileProbe(_Probe):
    """Reads the samples once and seeds nothing, because training is under way."""

    def __iter__(self) -> Iterator[int]:
        become_worker(self.dataset, (0, 1), self.prepare)
        with traits.without_pause():
            fields = self._digests()
        return (digest for name in sorted(fields)[:_FIELDS] for digest in fields[name])

    def _samples(self) -> Iterator[Any]:
        return islice(self.dataset, _SAMPLES_OF_A_FILE)


def _listed(samples: Any) -> list[Any]:
    """Returns the samples as a list. A dataset's __getitems__() may have made a batch of them."""
    return samples if isinstance(samples, list) else [samples]


def _by_field(sample: Any, path: str = "") -> dict[str, int]:
    if isinstance(sample, Mapping) or (isinstance(sample, tuple) and len(sample) <= _FIELDS):
        items = sample.items() if isinstance(sample, Mapping) else enumerate(sample)
        return {name: digest for key, value in items for name, digest in _by_field(value, f"{path}/{key}").items()}
    if _COMPUTED.fullmatch(path):
        return {path: 0}
    with suppress(TypeError, ValueError, RuntimeError):
        return {path: _digest(_content(sample))}
    return {path: 0}


def _content(value: Any) -> bytes:
    """Returns a value's bytes, without what differs between machines: folders, and the last digits of floats."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return _FOLDER.sub("", value).encode(errors="replace")
    if isinstance(value, Mapping):
        return _content([value[key] for key in sorted(value)])
    if isinstance(value, list | tuple) and not all(isinstance(item, Number) for item in value):
        return b"\0".join(map(_content, value))
    if isinstance(value, torch.Tensor):
        value = (value.float() if value.is_floating_point() else value).numpy(force=True)
    numbers = np.asarray(value).ravel()
    if numbers.dtype.kind in "biu":
        return numbers.astype("<i8").tobytes()
    if numbers.dtype.kind != "f":
        raise TypeError
    some = np.abs(numbers[:: len(numbers) // _FLOATS | 1].astype(np.float64))
    return f"{len(numbers)} {some @ np.sqrt(np.arange(len(some)) + 2.0):.3g}".encode()


def _digest(content: bytes) -> int:
    return zlib.crc32(content) or 1
