"""`share=` of the Trainers: a DataLoader becomes a ShareLoader, and a learner without a share is warned."""

from __future__ import annotations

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

from diloco._base.errors import log_warning
from diloco._learner.data.sites import fixed_or_leased
from diloco.data import ShareLoader, follow_run
from diloco.optimizer import DiLoCoOptimizer

LoaderShare: TypeAlias = tuple[int, int] | Literal["lease"]
# False: the learners' data differ already; None: the user has not said.
Share: TypeAlias = LoaderShare | Literal[False] | None

_OPTIONS = (
    *("collate_fn", "num_workers", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("prefetch_factor", "persistent_workers", "in_order", "drop_last"),
)


def checked(share: Share) -> Share:
    return share if share is None or share is False else fixed_or_leased(share)


def share_of(loader: Any, share: LoaderShare, seed: int, ranks: tuple[int, int]) -> ShareLoader:
    """Makes a loader of this rank's part of the share, with the dataset and the options of `loader`."""
    if isinstance(loader, ShareLoader):
        raise ValueError("the loader is a ShareLoader and share= was given too; expected the share in one of the two")
    if why := _not_plain(loader):
        raise ValueError(
            f"share= expected a DataLoader that batches its dataset in random or sequential order, got {why}. Give "
            "each learner a dataset of its own and pass share=False to the integration (docs/guides/frameworks.md)"
        )
    shuffle = _plain_type(loader.sampler) is RandomSampler or getattr(loader.sampler, "shuffle", False)
    options = options_of(loader)
    return follow_run(
        ShareLoader(loader.dataset, share, loader.batch_size, shuffle=shuffle, seed=seed, ranks=ranks, **options)
    )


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


def _not_plain(loader: Any) -> str:
    """Returns what a ShareLoader could not imitate, or ""."""
    if _plain_type(loader) is not DataLoader:
        return f"a {type(loader).__name__}"
    if loader.batch_size is None or _plain_type(loader.batch_sampler) is not BatchSampler:
        return "one with a batch_sampler or without a batch_size"
    if isinstance(loader.dataset, IterableDataset):
        return ""
    sampler: Any = loader.sampler
    if _plain_type(sampler) not in (RandomSampler, SequentialSampler, DistributedSampler):
        return f"one with a {type(sampler).__name__}"
    if _plain_type(sampler) is RandomSampler and (sampler.replacement or len(sampler) != len(loader.dataset)):
        return "one whose RandomSampler has replacement or num_samples"
    return ""


def warn_of_equal_batches(optimizer: DiLoCoOptimizer, where: str) -> None:
    if optimizer.learner.rank == 0:
        log_warning(
            "no-share",
            "[%s] this learner has no share of the data: learners with the same dataset and seed train on the same "
            "batches, and together learn no more than one. Pass share=(index, count) to %s, or share=False if the "
            "learners' data differ already",
            optimizer.learner.learner_id,
            where,
        )
