"""Disjoint shares of one dataset for the learners of a run and the ranks of each, with a position that can be saved.

loader = diloco.data.ShareLoader(dataset, share=(0, 2), batch_size=32)
"""

from __future__ import annotations

import operator
import os
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import torch.distributed as dist

from diloco._base.arguments import index_and_count
from diloco._base.errors import Advised, logger
from diloco._base.launch import this_launch
from diloco._C_light import DataOrigin
from diloco._learner.data import stream_traits
from diloco._learner.data.by_file import ByFile
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.indexed import IndexedLease, IndexedShare
from diloco._learner.data.leased_files import LeasedFiles
from diloco._learner.data.leased_sequence import LeasedSequence
from diloco._learner.data.ordered import OrderedSteps
from diloco._learner.data.origin import STEP_NUMBERS
from diloco._learner.data.sampled import SampledBatches
from diloco._learner.data.sites import SiteCount, SiteShare, fixed_or_leased
from diloco._learner.data.source import Data, Kind, Source, Tokens
from diloco._learner.data.stream_share import StreamShare
from diloco._learner.parts.session import Session
from diloco._learner.recovery.positions import KeptPosition, Loader
from diloco._loop.handle import Wrapper
from diloco.learner import Learner, runtime_of

__all__ = ["ByFile", "ShareLoader", "share"]


def share() -> tuple[int, int]:
    """Returns this learner's `(index, count)` from `DILOCO_SHARE`, which `diloco launch` sets, or else `(0, 1)`.

    In a run with several sites the numbers count only this site's learners. A ShareLoader that is given them leases
    its samples instead, and a script that reads them and has no such loader is warned or refused.
    """
    given = this_launch().share or "0/1"
    found = re.fullmatch(r"([0-9]+)/([0-9]+)", given)
    if not found or int(found[1]) >= int(found[2]):
        raise ValueError(f"DILOCO_SHARE: expected INDEX/COUNT with INDEX below COUNT, such as 0/2; got {given!r}")
    if this_launch().site:
        return SiteShare((int(found[1]), SiteCount(found[2])))
    return int(found[1]), int(found[2])


class ShareLoader(Loader):
    """Loads one learner's share of a dataset, in place of a DataLoader.

    All learners put the dataset into the same order, a new one in each epoch, and learner `index` of `count` takes
    every `count`-th sample. Its ranks divide these into the same number of batches each. All shares together have
    every sample once per epoch. (An epoch that ends with fewer samples than ranks repeats some if `batch_size` is 1.)

    A loop over the loader continues where the last one stopped and ends with the epoch. The position counts the
    batches that the loop has received, not those that workers have prefetched. It includes any that a prefetcher of
    your own has taken. Batch sizes and rank counts may differ between learners, each learner counts its own epochs, and
    no set_epoch() call is needed. An epoch's last two batches may be smaller.

    Call `optimizer.recover(data=loader)` before the loop. The run then stores the position with its weights, for each
    dataset apart, and the loader continues from there. Batches whose updates are dropped or lost come again.

    With `share="lease"` the syncer hands out the samples, or the files of a stream, to whichever learners there are. A
    loop then ends with the run's epoch, and there is no len(). Every batch is full, except the last one of a file
    without `drop_last`. All ranks of an island loop over the loader together, on the thread that attached it.

    Args:
        dataset: a map-style or an iterable dataset, the same on all learners. An iterable one must yield the same order
            everywhere, and `shuffle` does not apply to it. Its `set_epoch()`, `state_dict()` and `shard()` are used if
            it has them, and all ranks loop over it together. docs/reference/datasets.md gives the limits.
        share: `(index, count)`, this learner's number, from 0, and the number of learners, or `"lease"`.
        batch_size: samples in a batch of one rank.
        shuffle: whether each epoch has a new random order. Give all learners the same value.
        seed: the seed of that order. Give all learners the same value.
        drop_last: leaves out the last step of an epoch unless all ranks have a full batch.
        ranks: `(rank, count)` among the data-parallel ranks of this learner. The default is that of the default process
            group. Ranks that compute on the same batch (tensor or pipeline parallel) pass the same rank.
        name: tells the leased datasets of a run apart, if it has several. It may have 16.
        per_rank: states that an iterable dataset divides itself among the ranks, so that the loader does not. A rank
            that runs out is sent batches, which must consist of tensors and plain values.
        identity: a text that stands for the dataset's content. By default the run knows a dataset by a few of its
            samples. Give one if those differ between learners or starts by design.
        **options: passed on to DataLoader, such as `collate_fn`, `num_workers` and `pin_memory`.
    """

    def __init__(
        self,
        dataset: Any,
        share: tuple[int, int] | Literal["lease"],
        batch_size: int = 1,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        ranks: tuple[int, int] | None = None,
        name: str = "",
        per_rank: bool = False,
        identity: str | None = None,
        **options: Any,
    ) -> None:
        if not isinstance(batch_size, int) or batch_size < 1:
            raise ValueError(f"batch_size: expected a whole number of at least 1, got {batch_size!r}")
        if "sampler" in options or "batch_sampler" in options or not options.get("in_order", True):
            raise ValueError(
                "a ShareLoader chooses the order of the samples itself; expected no sampler=, batch_sampler= or "
                "in_order=False. Use shuffle= and seed="
            )
        if not isinstance(name, str) or not name.isprintable() or len(name.encode()) > 128:
            raise ValueError(f"name: expected printable text of at most 128 bytes, got {name!r}")
        if not isinstance(identity, str | None):
            raise TypeError(f"identity: expected a text, got {identity!r}")
        self.dataset, self.batch_size, self._drop_last = dataset, batch_size, drop_last
        self._ranks = None if ranks is None else index_and_count("ranks", ranks)
        options["worker_init_fn"] = partial(_start_worker, options.get("worker_init_fn"))
        data = Data(dataset, name, identity, bool(shuffle), operator.index(seed), options)
        self._source = _source_of(data, fixed_or_leased(share), per_rank)

    @property
    def leases(self) -> bool:
        """Whether the samples are leased from the run."""
        return self._source.leases

    @property
    def epoch(self) -> int:
        """The epoch of the next batch, from 0."""
        return self._source.epoch

    @property
    def moved(self) -> bool:
        """Whether anything but the first batch has been read, or a position has been set."""
        return self._source.moved

    @property
    def ranks(self) -> tuple[int, int]:
        """This rank and the number of ranks. A framework may start the process group after the loader was made."""
        return self._ranks or ((dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1))

    def __len__(self) -> int:
        """The number of batches in a whole epoch. TypeError with leases, or for a dataset that has no length."""
        length = self._source.length(self._cutter())
        self._source.has_told_length = True
        return length

    def __iter__(self) -> Iterator[Any]:
        yield from self._source.batches(self._cutter())

    def state_dict(self) -> dict[str, Any]:
        """The position in the share. It is the same on all ranks, and loads at any number of ranks and batch size."""
        return self._source.state()

    def state_before_last_batch(self) -> dict[str, Any]:
        """state_dict() for a caller that reads one batch ahead."""
        return self._source.state(before_last=True)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """The next loop starts at the saved position. ValueError if that is a position in another share or order.

        A loader that is attached to a run still skips what the run has merged since then. A position does not name its
        dataset, so such a loader ignores it in a run that has read other data.
        """
        self._source.load(state_dict)

    def attach(self, learner: Wrapper | Learner) -> None:
        """Continues this loader at the run's position, also after the first step.

        All ranks of an island call it. ValueError if the run leases another dataset under this name.
        """
        if _session_of(learner).syncer:
            self._attach(_session_of(learner), 0, {})
        elif self.leases:
            raise ValueError("collective mode has no syncer that leases data; expected share=(index, count)")

    def resume(self, learner: Wrapper | Learner, tokens: float | Callable[[Any], int] = 1) -> int:
        """Like attach(), but derives the position from the trained tokens if the run has no record of any dataset.

        That is so in a run of version 0.2. It returns how many samples of the share lie before the position. With
        leases it returns how many samples, or leased files, the whole run has read.

        Args:
            learner: the DiLoCoOptimizer or Learner.
            tokens: the tokens that one sample counts, or a function that gives the tokens of a batch. The function is
                applied to the first batches; if their samples differ in length, the position is an estimate.
        """
        if not callable(tokens) and not tokens > 0:
            raise ValueError(f"tokens: expected more than 0 tokens per sample, or a function of a batch, got {tokens}")
        if not _session_of(learner).syncer:
            raise ValueError("resume: collective mode has no syncer that counts tokens; load the loader's state_dict()")
        return self._attach(_session_of(learner), tokens, {})

    def _kept_position(self) -> KeptPosition:
        return KeptPosition(
            self._source.trained_state, lambda session, kept: self._attach(session, 0, kept), self.load_state_dict
        )

    def _attach(self, session: Session, tokens: Tokens, kept: Mapping[str, Any]) -> int:
        self._source.attach(session, self._cutter(), tokens, kept)
        each = self.dataset.samples_per_position if isinstance(self.dataset, SampledBatches) else 1
        if self._source.described["samples"] != STEP_NUMBERS:
            session.described.setdefault("batch", f"{self._cutter().step * each:,} samples")
        if (samples := self._source.samples_read(self._cutter())) and not self.leases:
            logger.info("[%s] continues its share of the data after %d samples", session.learner_id, samples)
        return samples

    def _cutter(self) -> Cutter:
        return Cutter(self.batch_size, *self.ranks, self._drop_last)


def _start_worker(prepare: Callable[[int], None] | None, worker: int) -> None:
    """torchrun stops a rank's whole process group, and an island needs its workers for two more steps after that."""
    if os.environ.get("WORLD_SIZE", "1") != "1":
        os.setpgid(0, 0)
    if prepare:
        prepare(worker)


def _source_of(data: Data, share: tuple[int, int] | Literal["lease"], per_rank: bool) -> Source:
    stream_traits.check_readable(data.dataset)
    if data.kind is Kind.INDEXED:
        if per_rank:
            raise ValueError("per_rank: expected an iterable dataset, got a map-style one; give all ranks the whole")
        return IndexedLease(data) if share == "lease" else IndexedShare(data, share)
    if share != "lease":
        return StreamShare(data, share, per_rank)
    if per_rank or stream_traits.node_of(data.dataset) is not None:
        raise ValueError(
            Advised(
                "leases, which share() stands for in a run with several sites, expected the whole stream on every "
                "rank. Leave out split_dataset_by_node()",
                " and per_rank=True",
                ", since the loader divides the stream itself",
            )
        )
    data = replace(data, files_end=not stream_traits.has_endless_part(data.dataset))
    return LeasedFiles(data) if data.kind is Kind.FILES else LeasedSequence(data)


def _session_of(learner: Wrapper | Learner) -> Session:
    return runtime_of(learner if isinstance(learner, Learner) else learner.learner).session


def in_order(loader: ShareLoader) -> OrderedSteps | None:
    """For loops: lets a leased map-style dataset end, and returns its source. Call it before the loader is used."""
    if isinstance(source := loader._source, IndexedLease):
        loader._source = ordered = OrderedSteps(source._data)
        return ordered
    return None


def expect_read_ahead(loader: ShareLoader) -> None:
    """For the integrations, if their loop holds one batch that it has not trained on."""
    loader._source.reads_ahead = True


def ends_epoch(loader: ShareLoader) -> bool:
    """For the integrations: whether a leased map-style dataset has just given this learner's last batch of an epoch."""
    return isinstance(loader._source, IndexedLease) and loader._source.ends_epoch()


def begin_at(loader: ShareLoader, origin: DataOrigin) -> None:
    """For the integrations: lets a new run begin at a checkpoint's place. Call it before the loader is attached."""
    loader._source.origin = origin


def origin_of(loader: ShareLoader) -> DataOrigin:
    """For the integrations: where the run has begun, once the loader is attached."""
    return loader._source.origin or DataOrigin()


def description_of(loader: ShareLoader) -> str:
    """For the integrations: a text for the dataset as the run knows it, once the loader is attached.

    Stored states are compared with it, so its wording must not change.
    """
    return repr({key: value for key, value in loader._source.described.items() if key != "origin"})
