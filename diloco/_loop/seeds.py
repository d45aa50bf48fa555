"""All learners draw the same random numbers until they train, and different ones from then on."""

from __future__ import annotations

import multiprocessing
import os
import random
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

from diloco._base.around import around_all
from diloco._learner.data.generators import reseed, seed_generators

_SEED = 42  # A stored run's data depend on it, so it must stay the same in every release.
_MOST_GENERATORS = 1024  # A script may make one for each sample that it prepares.


class Seeds:
    """Seeds the process if `are_common`, so that all learners shuffle, split and initialise alike."""

    def __init__(self, *, are_common: bool = True) -> None:
        self._sequence, self._pid = np.random.SeedSequence(_SEED), os.getpid()
        self._made: deque[np.random.Generator] = deque(maxlen=_MOST_GENERATORS)
        self._seeded: set[object] = set() if are_common else {random, np.random, torch}  # by the script itself
        self.are_common = are_common
        if are_common:
            seed_generators(_SEED)
            torch.manual_seed(_SEED)  # It reaches the GPUs too, and opens no context.
            around_all(np.random, "default_rng", self._make_generator)
            for module, function in ((random, "seed"), (np.random, "seed"), (torch, "manual_seed")):
                around_all(module, function, partial(self._note_seed, module))

    def set_apart(self, learner: str, rank: int, dataset: Any, others: Iterable[object] = ()) -> None:
        """Gives the generators states that depend on their present ones and on the text `learner`.

        These are the global ones, those of the dataset, and any among the `others`. The data-parallel `rank` counts
        only for those that the script has not seeded, so the ranks of a learner draw alike exactly where they would
        without diloco. A stream keeps its generators, since they may decide its order.
        """

        def seed(is_seeded: bool, *drawn: object) -> int:
            text = repr((learner, None if is_seeded else rank, drawn))
            return int.from_bytes(blake2b(text.encode(), digest_size=4).digest(), "big")

        seeded, self.are_common = set(self._seeded), False
        of_gpu = torch.cuda.is_initialized() and torch.cuda.initial_seed()  # type: ignore[no-untyped-call]
        random.seed(seed(random in seeded, random.random()))
        np.random.seed(seed(np.random in seeded, np.random.random()))
        torch.manual_seed(seed(torch in seeded, torch.rand((), device="cpu").item(), of_gpu))
        self._seeded, made = seeded, set(map(id, self._made))
        if not isinstance(dataset, IterableDataset):
            for key, generator in {id(one): one for one in (*self._made, *_attributes(dataset), *others)}.items():
                if (drawn := _draw_from(generator)) is not None:
                    reseed(generator, random.Random(seed(key not in made, drawn)).getrandbits)

    def release(self) -> None:
        """Makes the generators that the script has not seeded unpredictable again, in a script without a loop."""
        if not self.are_common:
            return
        self.are_common, entropy = False, random.SystemRandom()
        for module, seed in (random, random.seed), (np.random, np.random.seed), (torch, torch.manual_seed):
            if module not in self._seeded:
                seed(entropy.getrandbits(32))
        for generator in self._made:
            reseed(generator, entropy.getrandbits)

    def _note_seed(self, module: object, seed: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        self._seeded.add(module)
        return seed(*arguments, **options)

    def _make_generator(self, make: Callable[..., Any], /, seed: Any = None) -> Any:
        if seed is not None or not self.are_common or os.getpid() != self._pid:
            return make(seed)
        self._made.append(made := make(self._sequence.spawn(1)[0]))
        return made


def _attributes(dataset: Any) -> list[Any]:
    """Returns those of a dataset, and of the datasets that it wraps."""
    found = list(getattr(dataset, "__dict__", {}).values())
    wrapped = [one for one in found if isinstance(one, torch.utils.data.Dataset)]
    return found + [one for inner in wrapped for one in _attributes(inner)]


def _draw_from(generator: object) -> float | None:
    """Returns None for anything but a generator. It looks only at the type, since a proxy may act on any question."""
    if type(generator) is torch.Generator:
        return torch.rand((), generator=generator, device=generator.device).item()
    if type(generator) in (random.Random, np.random.RandomState, np.random.Generator):
        return float(generator.random())  # type: ignore[attr-defined]
    return None


_of_script: list[Seeds] = []


def seed_at_import() -> None:
    """Seeds a launched script, because a loop needs the same dataset in all learners. One that has a seed keeps it."""
    # An unseeded torch has drawn 64 bits, and numpy's seed() drops the sequence.
    is_seeded = torch.initial_seed() < 2**32 or np.random.mtrand._rand._bit_generator.seed_seq is None
    if not is_seeded and multiprocessing.current_process().name == "MainProcess":
        seed_like_the_others()


def seed_like_the_others() -> None:
    seeds_of_process().are_common = False
    _of_script.append(Seeds())


def seeds_of_process() -> Seeds:
    return _of_script[-1] if _of_script else Seeds(are_common=False)
