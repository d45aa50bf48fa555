"""Chooses the sites at which the shards make a sync take the least time."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from itertools import permutations
from typing import NamedTuple

FIRST = ""  # the site that has shard 0
_MEASURED_SYNCS = 16  # A shard's moving average of a link has forgotten most of what is older.
_SLOW_FOR_S = 1800.0


class Candidate(NamedTuple):
    learners: int
    slowness: float  # of its link, relative to the others
    room: int  # for so many shards


class Links:
    """Judges the sites' links by the times of their uploads to shard 0, since a host's upload limits it first.

    Those uploads share the first site's link. While that is crowded their times differ by chance, up to about the
    number of models that it carries in a sync. So only a larger and lasting difference from the median counts.
    """

    def __init__(self) -> None:
        self._crowding: dict[int, float] = {}  # by the number of the sync
        self._slowness: dict[str, tuple[float, float]] = {}  # by site, with the time of the verdict
        self._differs_since: dict[str, int] = {}  # the sync from which on a site has looked otherwise

    def measure(self, upload_s: Mapping[str, float], sync: int, crowding: float, now: float) -> None:
        self._crowding = {at: one for at, one in self._crowding.items() if at > sync - _MEASURED_SYNCS}
        self._crowding[sync] = max(1.0, crowding, self._crowding.get(sync, 0.0))
        by_chance = math.log2(max(self._crowding.values()))
        for site, took_s in upload_s.items():
            doublings = math.log2(took_s / statistics.median_low(upload_s.values()))
            slowness = 2.0 ** math.copysign(math.trunc(max(0.0, abs(doublings) - by_chance)), doublings)
            before, at = self._slowness.get(site, (1.0, now))
            # A site without shards looks faster than it was with them, so a bad verdict lasts.
            if slowness == before or (slowness < before > 1 and now < at + _SLOW_FOR_S):
                self._differs_since.pop(site, None)
            elif sync >= self._differs_since.setdefault(site, sync) + _MEASURED_SYNCS // 2:
                self._slowness[site] = slowness, now

    def slowness(self, site: str) -> float:
        """Returns a power of two, which is 1 for the usual link. The first site's is at least as fast as any."""
        known = {name: slowness for name, (slowness, _) in self._slowness.items()}
        return min([1.0, *known.values()]) if site == FIRST else known.get(site, 1.0)


def spread(sites: Mapping[str, Candidate], shards: Mapping[str, int], learners: int) -> dict[str, int]:
    """Returns how many shards each site should have, by moving one of the present `shards` as long as that helps.

    `learners` are those of the whole run. Shard 0 never moves.
    """
    kinds = {
        (sites[name], shards[name], name == FIRST): name for name in sorted(sites, reverse=True)
    }  # One stands for all.
    moved = [
        {**shards, source: shards[source] - 1, target: shards[target] + 1}
        for source, target in permutations(sorted(kinds.values()), 2)
        if shards[source] > (source == FIRST) and shards[target] < sites[target].room
    ]
    best = min([dict(shards), *moved], key=lambda one: _cost(sites, one, learners))
    return best if best == shards else spread(sites, best, learners)


def _cost(sites: Mapping[str, Candidate], shards: Mapping[str, int], learners: int) -> tuple[list[float], list[int]]:
    """Returns the times of the links and then the numbers of shards, each with the highest first.

    A site's link carries its own learners' traffic with the shards elsewhere, and that of all others with its shards.
    """
    total = sum(shards.values())
    times = [
        site.slowness * (site.learners * (total - shards[name]) + (learners - site.learners) * shards[name])
        for name, site in sites.items()
    ]
    return sorted(times, reverse=True), sorted(shards.values(), reverse=True)
