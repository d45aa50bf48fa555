"""Makes a ShareLoader of a script's DataLoader."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal, TypeAlias

import torch.utils.data
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from diloco._base.errors import Advised
from diloco._learner.data.sampled import SampledBatches
from diloco._learner.data.sites import fixed_or_leased
from diloco.data import ShareLoader

LoaderShare: TypeAlias = tuple[int, int] | Literal["lease"]
# With False the script has divided its data itself, and with None the run chooses how to.
Share: TypeAlias = LoaderShare | Literal[False] | None

_OPTIONS = (
    *("collate_fn", "num_workers", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("prefetch_factor", "persistent_workers", "in_order", "drop_last"),
)


def checked(share: Share) -> Share:
    return share if share is None or share is False else fixed_or_leased(share)


def share_of(loader: Any, share: LoaderShare, seed: int, ranks: tuple[int, int], **named: Any) -> ShareLoader:
    """Makes a loader of this rank's part of the share, with the dataset and the options of `loader`."""
    if isinstance(loader, ShareLoader):
        raise ValueError("the loader is a ShareLoader and share= was given too; expected the share in one of the two")
    if why := _not_divisible(loader):
        raise ValueError(
            Advised(
                f"expected a DataLoader whose batches the learners can divide, got {why}. Use a plain DataLoader",
                ", or give each learner a dataset of its own and pass share=False to the integration",
            )
        )
    batcher = loader.batch_sampler
    options: dict[str, Any] = options_of(loader) | {"seed": seed, "ranks": ranks} | named
    if batcher is None:  # The stream forms its batches itself.
        options["collate_fn"] = partial(_only, loader.collate_fn)
        return ShareLoader(loader.dataset, share, 1, **options)
    if _has_plain_order(loader):
        shuffle = _plain_type(batcher.sampler) is RandomSampler or getattr(batcher.sampler, "shuffle", False)
        options |= {"shuffle": shuffle, "drop_last": batcher.drop_last}
        return ShareLoader(loader.dataset, share, batcher.batch_size, **options)
    batches = SampledBatches(loader.dataset, batcher, seed)
    options |= {"ranks": (0, 1)} if batches.is_of_one_rank else {}
    options.setdefault("name", "sampled batches")
    return ShareLoader(batches, share, **options)


def _only(convert: Callable[[Any], Any], batches: list[Any]) -> Any:
    return convert(batches[0])


def options_of(loader: Any) -> dict[str, Any]:
    return {name: getattr(loader, name) for name in _OPTIONS}


def _plain_type(one: object) -> type:
    """Returns the object's class.

    torchdata's stateful classes count as torch's, since a ShareLoader keeps their state itself.
    """
    kind = type(one)
    if kind.__module__.startswith("torchdata.stateful_dataloader."):
        return getattr(torch.utils.data, kind.__name__.removeprefix("Stateful"), kind)
    return kind


def _not_divisible(loader: Any) -> str:
    """Returns what a ShareLoader could not imitate, or ""."""
    if not _iterates_as(loader, DataLoader):
        return f"a {type(loader).__name__}"
    if loader.batch_sampler is None and not isinstance(loader.dataset, IterableDataset):
        return "one without a batch_size"
    if type(loader.sampler).__name__ == "RepeatSampler":  # The repeats of a batch must stay in one learner.
        return "one with a RepeatSampler"
    return ""


def _iterates_as(one: object, kind: Any) -> bool:
    return getattr(_plain_type(one), "__iter__", None) is kind.__iter__


def _has_plain_order(loader: Any) -> bool:
    """Whether it cuts the whole dataset into batches, in a random or in its own order."""
    if isinstance(loader.dataset, IterableDataset):
        return True
    if not _iterates_as(loader.batch_sampler, BatchSampler):
        return False
    sampler = loader.batch_sampler.sampler
    if _plain_type(sampler) in (RandomSampler, SequentialSampler):
        return len(sampler) == len(loader.dataset) and not getattr(sampler, "replacement", False)
    return _plain_type(sampler) is DistributedSampler
