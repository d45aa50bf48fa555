"""The global random generators of Python, numpy and torch's CPU, from which datasets and samplers draw."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import seed as seed_python  # Under --trainer, the modules' own functions note that the script has seeded.
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.random import seed as seed_numpy

_T = TypeVar("_T")


def seed_generators(seed: int) -> None:
    torch.default_generator.manual_seed(seed)
    seed_python(seed)
    seed_numpy(seed % 2**32)


def reseed(generator: object, bits: Callable[[int], int] = random.getrandbits) -> None:
    """Seeds a generator of any library, by default from Python's global one. It leaves other objects alone."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(bits(32))
    elif isinstance(generator, random.Random | np.random.RandomState):
        generator.seed(bits(32))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(bits(32)).state


@contextmanager
def random_states_kept() -> Iterator[None]:
    states = _states()
    try:
        yield
    finally:
        _restore(*states)


def drawn_apart(items: Iterator[_T], seed: int) -> Iterator[_T]:
    """Yields the items, which see the generators in states of their own, whatever the caller draws in between."""
    with random_states_kept():
        seed_generators(seed)
        states = _states()
    while True:
        with random_states_kept():
            _restore(*states)
            try:
                item = next(items)
            except StopIteration:
                return
            states = _states()
        yield item


def _states() -> tuple[Any, Any, Any]:
    return torch.get_rng_state(), random.getstate(), np.random.get_state()


def _restore(of_torch: Any, of_python: Any, of_numpy: Any) -> None:
    torch.set_rng_state(of_torch)
    random.setstate(of_python)
    np.random.set_state(of_numpy)
