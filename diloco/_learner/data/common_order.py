"""Learners that divide a stream by sample must all read it in one order."""

from __future__ import annotations

import copy
import random
from typing import Any


def with_common_order(dataset: Any) -> Any:
    """Returns a pipeline of webdataset whose shuffles draw from Python's global generator, or else the dataset.

    Without a seed they would draw from the clock. The global generator is in one state for the readers of all learners.
    """
    stages = getattr(dataset, "pipeline", None)
    if not isinstance(stages, list) or all(_has_seed(one) for one in stages if _is_shuffle(one)):
        return dataset
    common = copy.copy(dataset)
    common.pipeline = [copy.copy(one) if _is_shuffle(one) else one for one in stages]
    for shuffle in filter(_is_shuffle, common.pipeline):  # The seed of the files' order is drawn in each process.
        shuffle.kw = shuffle.kw | {"seed": None, "rng": _GlobalGenerator()}
    return common


class _GlobalGenerator:
    """Unlike the module `random`, it can be pickled for a worker."""

    def __getattr__(self, name: str) -> Any:
        return getattr(random, name) if hasattr(random.Random, name) else super().__getattribute__(name)


def _is_shuffle(stage: Any) -> bool:
    function = getattr(stage, "f", None)
    name = getattr(function, "__module__", None), getattr(function, "__name__", None)
    return name == ("webdataset.filters", "_shuffle") and len(stage.args) <= 2  # Further arguments are a generator.


def _has_seed(shuffle: Any) -> bool:
    return shuffle.kw.get("seed") is not None or shuffle.kw.get("rng") is not None
