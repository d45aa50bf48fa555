"""One simulated run: its sync interval, what bounds that, and how to lift the bound."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Literal, NamedTuple

from diloco._base.display.units import bit_rate, duration
from diloco._base.light import light
from diloco._C_light import FragmentLoad, RunOutcome, RunSetup, SettingValue

Bound = Literal["link", "merge", "learner"]
Load = tuple[int, int, float]  # of a fragment: the elements of its matrices and of its vectors, and its merge's work
ENDLESS = 10**9  # steps
_FULL = 0.75  # A link or a merge that is in use for so much of the time bounds the run.
_ON_SCHEDULE = 1.25  # times sync_every


def fragments_of(loads: Sequence[Load]) -> tuple[FragmentLoad, ...]:
    total = sum(work for _, _, work in loads)
    return tuple(FragmentLoad(matrices, vectors, work / total) for matrices, vectors, work in loads)


def setting_values(given: Mapping[str, str]) -> tuple[SettingValue, ...]:
    return tuple(SettingValue(name, value) for name, value in sorted(given.items()))


class Simulated(NamedTuple):
    setup: RunSetup
    outcome: RunOutcome

    @property
    def settings(self) -> dict[str, str]:
        return light.complete_settings(dict(self.setup.settings))

    @property
    def steps(self) -> float:
        """The steps of a learner between two syncs."""
        return self.outcome.steps_between_syncs

    @property
    def is_on_schedule(self) -> bool:
        return self.steps <= _ON_SCHEDULE * int(self.settings["sync_every"])

    @property
    def link_use(self) -> list[float]:
        """For each site, the share of its link that the run uses in the fuller direction."""
        return [
            max(
                used.up_bytes_per_s / (has.up_bytes_per_s or 1e30),
                used.down_bytes_per_s / (has.down_bytes_per_s or 1e30),
            )
            for has, used in zip(self.setup.sites, self.outcome.sites, strict=True)
        ]

    @property
    def bound(self) -> Bound:
        """A full link bounds even a run that is on schedule, because the syncs then have fewer bits."""
        link, merge = max(self.link_use), max(site.merging for site in self.outcome.sites)
        if self.is_on_schedule and max(link, merge) < _FULL:
            return "learner"
        return "merge" if merge >= min(link, _FULL) else "link"

    @property
    def is_first_link_full(self) -> bool:
        """Whether the first site's link is clearly fuller than any other."""
        first, *others = self.link_use
        return first > 1.1 * max(others, default=0.0)

    def text(self, *, merges_on_gpu: bool = False) -> str:
        steps, asked = round(self.steps), int(self.settings["sync_every"])
        schedule = "" if self.is_on_schedule else f" instead of every {asked}"
        expect = f"a sync every {steps} steps ({duration(self.outcome.sync_s)}){schedule}"
        if self.bound == "learner":
            return f"{expect}."
        if self.bound == "merge":
            more = "--shards, each with a GPU," if merges_on_gpu else "--merge-threads on free cores, or a GPU,"
            merge_s = max(site.merging for site in self.outcome.sites) * self.outcome.sync_s
            return f"{expect}. The merge bounds it, and takes {duration(merge_s)}. More {more} lift that bound."
        use = self.link_use
        site = self.outcome.sites[0 if self.is_first_link_full else max(range(1, len(use)), key=use.__getitem__)]
        rates = f"{bit_rate(site.up_bytes_per_s)} up and {bit_rate(site.down_bytes_per_s)} down"
        if self.is_first_link_full:
            return f"{expect}. The first site's link bounds it, with {rates}. Hosted shards would share that load."
        return f"{expect}. A learner's link bounds it, with {rates}."


@lru_cache(maxsize=64)
def simulate(setup: RunSetup) -> Simulated:
    """Raises ValueError if the settings are invalid, or if the run could never end with them."""
    return Simulated(setup, light.forecast(setup))
