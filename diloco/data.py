"""Disjoint shares of one dataset for the learners of a run and the ranks of each, with a position that can be saved.

loader = diloco.data.ShareLoader(dataset, share=(0, 2), batch_size=32)
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Literal

import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler

from diloco._arguments import index_and_count
from diloco._data.cutter import Cutter, Position
from diloco._data.leased_steps import LeasedSteps
from diloco._data.sites import SiteCount, SiteShare, fixed_or_leased
from diloco._data.stream import Stream
from diloco._errors import log_warning, logger
from diloco._learner.runtime import Runtime, owner_of
from diloco.collective import CollectiveLearner
from diloco.config import variable
from diloco.learner import Learner, runtime_of
from diloco.optimizer import DiLoCoOptimizer
from diloco.recovery.trained import tokens_of_earlier_lives, tokens_of_this_life

__all__ = ["ShareLoader", "share"]

_MEASURED_BATCHES = 32
_PREVIEWS = 4  # Scripts and frameworks look at a first batch before there is a learner to lease it.


def share() -> tuple[int, int]:
    """Returns this learner's `(index, count)` from `DILOCO_SHARE`, which `diloco launch` sets, or else `(0, 1)`.

    In a run with several sites the numbers count only this site's learners. A ShareLoader that is given them leases
    its samples instead, and a script that reads them is warned.
    """
    given = variable("DILOCO_SHARE", "0/1")
    found = re.fullmatch(r"([0-9]+)/([0-9]+)", given)
    if not found or int(found[1]) >= int(found[2]):
        raise ValueError(f"DILOCO_SHARE: expected INDEX/COUNT with INDEX below COUNT, such as 0/2; got {given!r}")
    if variable("DILOCO_SITE", ""):
        return SiteShare((int(found[1]), SiteCount(found[2])))
    return int(found[1]), int(found[2])


class ShareLoader:
    """Loads one learner's share of a dataset, in place of a DataLoader.

    All learners put the dataset into the same order, a new one in each epoch, and learner `index` of `count` takes
    every `count`-th sample. Its ranks divide these into the same number of batches each. All shares together have
    every sample once per epoch. (An epoch that ends with fewer samples than ranks repeats some if `batch_size` is 1.)

    A loop over the loader continues where the last one stopped and ends with the epoch. The position counts the
    batches that the loop has received, not those that workers have prefetched. It includes any that a prefetcher of
    your own has taken. Batch sizes and rank counts may differ between learners, each learner counts its own epochs, and
    no set_epoch() call is needed. An epoch's last two batches may be smaller.

    With `share="lease"` the syncer hands out that order piece by piece, to whichever learners there are. Call resume()
    or attach() before the loop. Every batch is then full, a loop ends with the run's epoch, and there is no len().
    A lease lasts for 4 to 256 steps, besides those that workers prefetch, and is renewed in the background. Samples
    that a killed learner had read and not yet reported are repeated. All ranks of an island loop over the loader
    together, on the thread that attached it. The syncer stores nothing about leases, so after a stop of the whole run
    only a saved position notices another dataset, or knows what was read while the syncer was away.

    Args:
        dataset: a map-style or an iterable dataset, the same on all learners. An iterable one must yield the same order
            everywhere, and `shuffle` does not apply to it. Its `set_epoch()`, `state_dict()` and `shard()` are used if
            it has them, and all ranks loop over it together. docs/guides/data.md gives the limits.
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
        **options: Any,
    ) -> None:
        if not isinstance(batch_size, int) or batch_size < 1:
            raise ValueError(f"batch_size: expected a whole number of at least 1, got {batch_size!r}")
        if "sampler" in options or "batch_sampler" in options or not options.get("in_order", True):
            raise ValueError(
                "a ShareLoader chooses the order of the samples itself; expected no sampler=, batch_sampler= or "
                "in_order=False. Use shuffle= and seed="
            )
        self.dataset, self.batch_size = dataset, batch_size
        share = fixed_or_leased(share)
        self._share = (0, 1) if share == "lease" else share
        self._ranks = None if ranks is None else index_and_count("ranks", ranks)
        self._shuffle, self._seed, self._drop_last = bool(shuffle), operator.index(seed), drop_last
        is_stream = isinstance(dataset, IterableDataset)
        if is_stream and share == "lease":
            raise ValueError(
                "leases, which share() stands for in a run with several sites, expected a map-style dataset, got an "
                "iterable one. Pass share=(index, count) among the learners of all sites, or give each learner files "
                "of its own and pass share=(0, 1)"
            )
        if per_rank and not is_stream:
            raise ValueError("per_rank: expected an iterable dataset, got a map-style one; give all ranks the whole")
        if not is_stream and len(dataset) < self._share[1]:
            raise ValueError(f"expected a sample for each of {self._share[1]} shares, got {len(dataset)} samples")
        self._options = options
        self._stream = Stream(dataset, self._share, per_rank, options) if is_stream else None
        self._per_rank = per_rank
        self._sampler = _Indices()
        self._loader = None if is_stream else DataLoader(dataset, batch_sampler=self._sampler, **options)
        self._position: Position = (0, 0)
        self._previous = self._position  # before the last batch
        self._leased = LeasedSteps(name, len(dataset), self._shuffle, self._seed) if share == "lease" else None
        self._previews = 0

    @property
    def leases(self) -> bool:
        """Whether the samples are leased from the run."""
        return self._leased is not None

    @property
    def epoch(self) -> int:
        """The epoch of the next batch, from 0."""
        if self._stream:
            return self._stream.position.epoch
        return self._leased.epoch if self._leased else self._position[0]

    @property
    def ranks(self) -> tuple[int, int]:
        """This rank and the number of ranks. A framework may start the process group after the loader was made."""
        return self._ranks or ((dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1))

    def __len__(self) -> int:
        """The number of batches in a whole epoch. TypeError with leases, or for a dataset that has no length."""
        if self._leased:
            raise TypeError(
                "a loader that leases its samples has no len(), because its part of an epoch depends on the other "
                "learners. Use len(loader.dataset), or follow the token budget with diloco.ProgressLR"
            )
        if self._per_rank:
            raise TypeError("a loader with per_rank=True has no len(), because the other ranks' lengths are unknown")
        return self._cutter().batches(self._size())

    def __iter__(self) -> Iterator[Any]:
        if self._leased:
            yield from self._leased_batches(self._leased)
            return
        if self._stream:
            yield from self._stream.rest_of_epoch(self._cutter())
            return
        for after, _, batch in self._batches(self._position):
            self._previous, self._position = self._position, after
            yield batch

    def state_dict(self) -> dict[str, Any]:
        """The position in the share. It is the same on all ranks, and loads at any number of ranks and batch size."""
        if self._stream:
            return self._order() | self._stream.position.saved()
        return self._order() | self._leased.state() if self._leased else self._state(self._position)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """The next loop starts at the saved position. ValueError if that is a position in another share or order.

        A loader that leases also takes the position of a fixed share, and assumes that all shares had come as far.
        """
        if self._leased and isinstance(state_dict.get("position"), int):
            samples = len(self.dataset)
            read = state_dict["epoch"] * samples + min(samples, state_dict["position"] * state_dict["share"][1])
            state_dict = {**state_dict, "share": "lease", "read": [0, read] if read else []}
        for name, ours in self._order().items():
            if state_dict.get(name) != ours:
                raise ValueError(
                    f"this position was saved with {name} = {state_dict.get(name)}, and the loader has {ours}; make "
                    "the loader as it was then, or do not load the position"
                )
        if self._leased:
            self._leased.load(state_dict)
        elif self._stream:
            self._stream.load(state_dict)
        else:
            self._previous = self._position = (int(state_dict["epoch"]), int(state_dict["position"]))

    def attach(self, learner: DiLoCoOptimizer | Learner) -> None:
        """Leases through this learner, like resume(), but never derives a position from the run's tokens.

        Use it with a saved position, or with several datasets. All ranks of an island call it. A loader in the `own`
        of recover() does not need it, and it does nothing for a fixed share.
        ValueError if the run's dataset has another length or order.
        """
        if self._leased:
            self._attach(self._leased, _leasing_runtime(learner), 0)

    def resume(self, learner: DiLoCoOptimizer | Learner, tokens: float | Callable[[Any], int] = 1) -> int:
        """Continues without a checkpoint, after the tokens that the syncer has counted for this learner id.

        Call it before the first step, on all ranks of an island. It returns the number of samples that it skipped,
        which is 0 for a new id. If the syncer does not answer, it warns and leaves the position as it is.

        With leases it attaches the loader to the learner, and returns how many samples the whole run has read. The
        run's tokens are used only if the syncer has no record of that, as after a stop of the whole run.

        Args:
            learner: the DiLoCoOptimizer or Learner.
            tokens: the tokens that one sample counts, or a function that gives the tokens of a batch. The function is
                applied to the first batches; if their samples differ in length, the position is an estimate.
        """
        if not callable(tokens) and not tokens > 0:
            raise ValueError(f"tokens: expected more than 0 tokens per sample, or a function of a batch, got {tokens}")
        if self._leased:
            self._attach(self._leased, _leasing_runtime(learner), tokens)
            return self._leased.samples_read
        member = learner.learner if isinstance(learner, DiLoCoOptimizer) else learner
        if isinstance(member, CollectiveLearner):
            raise ValueError("resume: collective mode has no syncer that counts tokens; load the loader's state_dict()")
        samples = runtime_of(member).context.of_leader(lambda: self._samples_trained(member, tokens))
        if samples:
            if self._stream:
                self._stream.start_after(samples)
            else:
                per_epoch = self._cutter().used(self._size())
                self._previous = self._position = divmod(samples, per_epoch) if per_epoch else (0, samples)
            logger.info("[%s] continues its share of the data after %d samples", member.learner_id, samples)
        return samples

    def _attach(self, leased: LeasedSteps, runtime: Runtime, tokens: float | Callable[[Any], int]) -> None:
        if self.ranks[1] > runtime.context.ranks:
            raise ValueError(
                f"the loader has ranks={self.ranks}; expected at most the learner's {runtime.context.ranks}. Pass "
                "ranks=(rank, count) among the data-parallel ranks of this learner"
            )
        if callable(tokens):
            counts = list(map(tokens, self._first_batches(leased, _MEASURED_BATCHES)))
            tokens = sum(counts) / (len(counts) * self.batch_size)
        ahead = self._options.get("num_workers", 0) * (self._options.get("prefetch_factor") or 2)
        leased.attach(runtime, self._cutter().step, ahead, float(tokens))
        self._previews = 0

    def _first_batches(self, leased: LeasedSteps, batches: int) -> Iterator[Any]:
        """These do not count as read."""
        size = self.batch_size
        return self._loaded(leased.indices(list(range(at * size, (at + 1) * size))) for at in range(batches))

    def _leased_batches(self, leased: LeasedSteps) -> Iterator[Any]:
        if not leased.attached and (owner := owner_of(self)):
            self._attach(leased, owner, 0)
        if not leased.attached and self._previews < _PREVIEWS:
            self._previews += 1
            yield from list(self._first_batches(leased, 1))
        if not leased.attached:
            raise RuntimeError(
                "this loader leases its samples, as it does with share() in a run with several sites; expected "
                "loader.resume(optimizer, tokens=...) or loader.attach(optimizer) with an open learner before the "
                "loop. Give a second leased dataset its own name=, and data for evaluation share=(0, 1)"
            )
        for batch in self._loaded(leased.rest_of_epoch(*self.ranks)):
            leased.deliver()
            yield batch
        leased.end_epoch()

    def _loaded(self, batches: Iterable[list[int]]) -> Iterator[Any]:
        assert self._loader is not None
        self._sampler.batches = batches
        yield from self._loader

    def _samples_trained(self, learner: Learner, tokens: float | Callable[[Any], int]) -> int:
        trained = _tokens_trained(learner)
        if not trained:
            return 0
        if not callable(tokens):
            return round(trained / tokens)
        first = self._stream.preview(self._cutter()) if self._stream else (one[1:] for one in self._batches((0, 0)))
        seen = [(tokens(batch), samples) for samples, batch in islice(first, _MEASURED_BATCHES)]
        mean = sum(n for n, _ in seen) / sum(samples for _, samples in seen)
        if not mean > 0:
            raise ValueError(f"tokens: expected a function that counts more than 0 tokens in {len(seen)} batches")
        if any(n / samples != mean for n, samples in seen):
            log_warning(
                "data-position",
                "[%s] the position in the data is estimated from %.1f tokens per sample, so some samples may be "
                "repeated or skipped. A checkpoint has the exact position",
                learner.learner_id,
                mean,
            )
        return round(trained / mean)

    @property
    def moved(self) -> bool:
        """Whether anything but the first batch has been read, or a position has been set."""
        if self._stream:
            return self._stream.previous.moved
        return self._leased.samples_read > 0 if self._leased else self._previous != (0, 0)

    def state_before_last_batch(self) -> dict[str, Any]:
        """state_dict() for a caller that reads one batch ahead."""
        if self._stream:
            return self._order() | self._stream.previous.saved()
        return self._order() | self._leased.state(before_last=True) if self._leased else self._state(self._previous)

    def _state(self, position: Position) -> dict[str, Any]:
        return self._order() | {"epoch": position[0], "position": position[1]}

    def _order(self) -> dict[str, Any]:
        """What decides which sample is at a position."""
        if self._stream:
            return {"share": list(self._share), "samples": None}
        share = "lease" if self._leased else list(self._share)
        return {"share": share, "samples": len(self.dataset), "shuffle": self._shuffle, "seed": self._seed}

    def _size(self) -> int:
        return len(range(self._share[0], len(self.dataset), self._share[1]))

    def _cutter(self) -> Cutter:
        return Cutter(self.batch_size, *self.ranks, self._drop_last)

    def _batches(self, start: Position) -> Iterator[tuple[Position, int, Any]]:
        """The rest of an epoch: for each batch the position after it, its number of samples, and the batch."""
        cutter = self._cutter()
        assert self._loader is not None
        size = self._size()
        if not cutter.batches(size):
            raise cutter.no_batch(size)
        if not cutter.batches(size - start[1]):  # the position was saved with a smaller batch
            start = (start[0] + 1, 0)
        order: DistributedSampler[int] = DistributedSampler(self.dataset, 1, 0, self._shuffle, self._seed)
        order.set_epoch(start[0])
        index, shares = self._share
        rest = islice(order, index + start[1] * shares, None, shares)
        self._sampler.batches = (cut.samples for cut in cutter.cut(rest, start))
        # The workers run ahead in the cuts above. These are the same cuts, at the pace of the training loop.
        for cut, batch in zip(cutter.cut(range(start[1], size), start), self._loader, strict=True):
            yield cut.after, len(cut.samples), batch


class _Indices(Sampler[list[int]]):
    """The batch sampler of a DataLoader that outlives an epoch, so that its workers can be persistent."""

    batches: Iterable[list[int]] = ()

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.batches)

    def __reduce__(self) -> tuple[type[_Indices], tuple[()]]:
        return _Indices, ()  # a generator cannot be pickled, and every loop sets a new one


def _leasing_runtime(learner: DiLoCoOptimizer | Learner) -> Runtime:
    member = learner.learner if isinstance(learner, DiLoCoOptimizer) else learner
    if isinstance(member, CollectiveLearner):
        raise ValueError("collective mode has no syncer that leases data; expected share=(index, count)")
    return runtime_of(member)


def _tokens_trained(learner: Learner) -> int:
    """Of all incarnations of this learner id."""
    context = runtime_of(learner).context
    try:
        return tokens_of_earlier_lives(context) + tokens_of_this_life(context)
    except ConnectionError as error:
        log_warning(
            "data-position",
            "[%s] cannot ask the syncer how much this learner has trained (%s); if it was restarted, it repeats its "
            "share of the data",
            learner.learner_id,
            error,
        )
        return 0
