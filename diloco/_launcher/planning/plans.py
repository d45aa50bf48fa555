"""Forecasts a launch at described sites, and searches for the one change that would help it most."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from statistics import fmean
from typing import NamedTuple

from diloco._base.errors import counted
from diloco._launcher.clusters.cores import threads_of_shard
from diloco._launcher.core.merge_gpus import LEAST_MERGE_S
from diloco._launcher.hosting.placer import SETTLE_S
from diloco._launcher.hosting.spread import FIRST, Candidate, spread
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning.description import Described
from diloco._tools.forecast.prediction import Prediction
from diloco._tools.forecast.workload import Site, Workload
from diloco._tools.report import cores

_WORTH_IT = 1.05  # A change must make the run so many times as fast,
_AS_GOOD = 0.97  # and fewer sites must keep so much of its speed.
_LARGE_SHARE = 0.25  # of the run's time, from which on a wait counts as its limit


class Change(NamedTuple):
    name: str
    how: str
    rental: Rental


@dataclass(frozen=True, eq=False)
class Rental:
    """A launch with `options` at each of the sites, of which the first has the syncer."""

    work: Workload
    options: LaunchOptions
    sites: list[Described]
    trains_on_gpus: bool = False
    may_borrow: bool = False  # whether the first site is known to have a GPU that its shards can borrow
    is_hosted: bool = False  # whether the other sites offer to host shards

    @cached_property
    def prediction(self) -> Prediction:
        on_gpu = self.sites[0].gpu or bool(self.options.torch_device)
        found = Prediction(self.work, list(self._placed(on_gpu)), SETTLE_S)
        may_borrow = self.may_borrow and not on_gpu and not self.options.merge_device
        if may_borrow and found.run.bound == "merge" and found.run.outcome.sync_s >= LEAST_MERGE_S:
            return Prediction(self.work, list(self._placed(on_gpu=True)), SETTLE_S)
        return found

    def _placed(self, on_gpu: bool) -> Iterator[Site]:
        """Gives the sites the shards and the threads that their launchers would."""
        options, learners = self.options, self.work.learners
        shards = options.shards
        if self.is_hosted and shards == 1:
            shards = min(2 ** math.ceil(math.log2(len(self.sites))), 2 ** int(math.log2(len(self.work.loads))))
        names = [FIRST, *map(str, range(1, len(self.sites)))]
        hosts = {
            name: Candidate(learners, 2.0 ** round(math.log2(self.sites[-1].up / site.up)), shards * self.is_hosted)
            for name, site in zip(names, self.sites, strict=True)
        }
        placed = spread(hosts, dict.fromkeys(names, 0) | {FIRST: shards}, learners * len(names))
        for name, site in zip(names, self.sites, strict=True):
            own = replace(options, shards=shards) if name == FIRST else replace(options, shards=1, merge_threads=0)
            threads = threads_of_shard(own, site.cores or cores(), learners * options.ranks, self.trains_on_gpus)
            delay_s, has_gpu = site.rtt_ms / 2000, on_gpu and name == FIRST
            yield Site(site.up, site.down, delay_s, site.speed, site.late_s, placed[name], threads, has_gpu)

    @property
    def sooner(self) -> float:
        """How many times sooner the model is saved than by the script alone."""
        return (self.work.start_s + self.work.steps * self.work.step_s) / self.prediction.time_s

    @property
    def at_equal_loss(self) -> tuple[float, float] | None:
        worth = self.prediction.worth
        return worth and (self.sooner * worth[0], self.sooner * worth[1])

    @property
    def gain(self) -> float:
        return math.sqrt(math.prod(self.at_equal_loss)) if self.at_equal_loss else self.sooner

    @property
    def limit(self) -> str:
        found, run = self.prediction, self.prediction.run
        if len(self.sites) > 1 and fmean(found.waits_s[1:]) > _LARGE_SHARE * found.time_s:
            return "the download of the model"
        if len(self.sites) > 1 and fmean(site.late_s for site in self.sites[1:]) > _LARGE_SHARE * found.time_s:
            return "the late start"
        if found.learners > 1 and run.bound == "merge":
            return "the merge"
        if run.bound == "link" and len(self.sites) > 1:
            return "the first site's link" if run.is_first_link_full else "the sites' links"
        training_s = self.work.steps * self.work.step_s / self.work.learners / sum(site.speed for site in self.sites)
        return "the start and the end" if training_s < (1 - _LARGE_SHARE) * found.time_s else "the learners' speed"

    def changes(self) -> Iterator[Change]:
        """Yields those that might help."""
        (first, *others), found = self.sites, self.prediction
        if found.run.bound == "merge" and found.learners > 1 and not found.sites[0].merges_on_gpu:
            how = "Give the first site a GPU, and launch it with --merge-device cuda."
            yield Change("a merge on a GPU", how, replace(self, sites=[replace(first, gpu=True), *others]))
        if not others or self.limit == "the learners' speed":
            return
        if len(others) > 1 and not self.is_hosted:
            how = "See docs/guides/sizing.md, and try it here with --hosted."
            yield Change("hosted shards", how, replace(self, is_hosted=True))
        if found.run.is_first_link_full and len(others) > 1:
            yield Change("twice the first site's link", "", replace(self, sites=[_faster(first), *others]))
        else:
            yield Change("twice the links", "", replace(self, sites=list(map(_faster, self.sites))))
        best_first = sorted(others, key=lambda site: (-min(site.up, site.down), -site.speed, site.late_s))
        for count in (2**power for power in range((len(self.sites) - 1).bit_length())):
            yield Change(f"only {counted(count, 'site')}", "", replace(self, sites=[first, *best_first[: count - 1]]))

    def best_of(self, changes: list[Change]) -> Change | None:
        """Of changes that are about as good as the best, it takes the one with the fewest sites."""
        best = max([_WORTH_IT * self.gain, *(change.rental.gain for change in changes)])
        fewer = [change for change in changes if len(change.rental.sites) < len(self.sites)]
        helpful = [change for change in changes if change.rental.gain == best]
        as_good = [change for change in fewer if change.rental.gain >= _AS_GOOD * (best if helpful else self.gain)]
        return next(iter(as_good + helpful), None)


def _faster(site: Described) -> Described:
    return replace(site, up=2 * site.up, down=2 * site.down)
