"""All learners draw the same random numbers until they train, and different ones from then on."""

from __future__ import annotations

import os
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

from diloco._learner.data.generators import reseed, seed_generators
from diloco.integrations._around import around_all

_SEED = 42  # A stored run's data depend on it, so it must stay the same in every release.
_MOST_GENERATORS = 1024  # A script may make one for each sample that it prepares.


class Seeds:
    """Seeds the process, so that all learners shuffle, split and initialise alike."""

    def __init__(self) -> None:
        seed_generators(_SEED)
        torch.manual_seed(_SEED)  # It reaches the GPUs too, and opens no context.
        self._sequence, self._pid = np.random.SeedSequence(_SEED), os.getpid()
        self._made: deque[np.random.Generator] = deque(maxlen=_MOST_GENERATORS)
        self._seeded: set[object] = set()  # the modules whose generator the script has seeded itself
        self.are_common = True
        around_all(np.random, "default_rng", self._make_generator)
        for module, function in ((random, "seed"), (np.random, "seed"), (torch, "manual_seed")):
            around_all(module, function, partial(self._note_seed, module))

    def set_apart(self, learner: str, rank: int, dataset: Any) -> None:
        """Gives the generators states that depend on their present ones and on the text `learner`.

        The data-parallel `rank` counts only for those that the script has not seeded, so the ranks of a learner draw
        alike exactly where they would without diloco. A stream keeps its generators, since they may decide its order.
        """

        def seed(module: object, *drawn: object) -> int:
            text = repr((learner, None if module in self._seeded else rank, drawn))
            return int.from_bytes(blake2b(text.encode(), digest_size=4).digest())

        seeded = set(self._seeded)
        of_gpu = torch.cuda.is_initialized() and torch.cuda.initial_seed()  # type: ignore[no-untyped-call]
        random.seed(seed(random, random.random()))
        np.random.seed(seed(np.random, np.random.random()))
        torch.manual_seed(seed(torch, torch.rand((), device="cpu").item(), of_gpu))
        self._seeded = seeded
        if not isinstance(dataset, IterableDataset):
            for generator in (*self._made, *_attributes(dataset)):
                reseed(generator)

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
