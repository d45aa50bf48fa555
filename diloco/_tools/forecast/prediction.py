"""The forecast of a launch: when the model is saved, what that is worth, and what each site needs."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from diloco._base.footprint import WEIGHTS, Footprint
from diloco._base.light import light
from diloco._C_light import RunSetup, SiteSetup
from diloco._tools.forecast import study
from diloco._tools.forecast.simulated import Simulated, fragments_of, setting_values, simulate
from diloco._tools.forecast.workload import Site, Workload

_PAYLOAD = 0.9  # of a link's bandwidth, as measured; the rest is TCP's headers and acknowledgements, and control
_LAUNCHER_S = 1.0  # before it starts the learners, and again after they have finished
_SNAPSHOT_EVERY_S = 3600.0
_LAUNCHER_BYTES, _SHARD_BYTES = 120 << 20, 40 << 20  # of memory, whatever the model
_LOG_BYTES = 4 << 20  # on the disk, for each learner's ledger and logs
_STEPS_WITH_FIRST_WEIGHTS = 16  # A site that starts within these needs no download.
_STEPS_FOR_BF16 = 16 / 1.5  # times the interval of a run that a link stretches


class Needs(NamedTuple):
    """The peaks of one site in bytes, and the use of its link once the run has settled."""

    memory: int
    disk: int
    up_bytes_per_s: float
    down_bytes_per_s: float


class Prediction:
    """The constructor simulates the run, and raises ValueError as that does.

    The first of the sites has shard 0. Shards move to another one when that has trained for `settle_s`.
    """

    def __init__(self, work: Workload, sites: Sequence[Site], settle_s: float = 0.0) -> None:
        self.work, self.sites = work, list(sites)
        self.learners = work.learners * len(sites)
        quorum = min(self.learners, int(light.complete_settings(work.settings)["min_quorum"]))
        setup = RunSetup(
            setting_values(work.settings | {"min_quorum": str(quorum)}),
            fragments_of(work.loads),
            tuple(map(self._setup_of, sites)),
            work.steps,
            work.encode_s,
            work.adopt_s,
            settle_s,
            work.in_bf16,
            work.reacts_late,
            work.orthogonal,
        )
        self.run: Simulated = simulate(setup)

    def _setup_of(self, site: Site) -> SiteSetup:
        return SiteSetup(
            self.work.learners,
            self.work.step_s / site.speed,
            site.late_s + _LAUNCHER_S + self.work.start_s,
            _PAYLOAD * site.up,
            _PAYLOAD * site.down,
            site.delay_s,
            site.shards,
            self.work.merge.seconds(self.learners, site.merge_threads, on_gpu=site.merges_on_gpu) if site.shards else 0,
        )

    @property
    def time_s(self) -> float:
        """From the first site's launch until it has saved the model."""
        written = self._footprint(0).version + WEIGHTS * self.work.parameters
        return self.run.outcome.end_s + _LAUNCHER_S + written * self.work.write_s_per_byte

    @property
    def machine_s(self) -> float:
        """The time of all sites together, each from its own launch."""
        return sum(max(0.0, self.time_s - site.late_s) for site in self.sites)

    @property
    def traffic(self) -> float:
        """The bytes that all sites send to other sites, with the model for each that joins late."""
        outcome, work = self.run.outcome, self.work
        spans = [outcome.end_s - site.first_step_s for site in outcome.sites[1:] if site.first_step_s is not None]
        syncs = sum(site.up_bytes_per_s for site in outcome.sites) * statistics.fmean(spans or [0.0])
        late = sum(site.late_s > _STEPS_WITH_FIRST_WEIGHTS * work.step_s for site in self.sites[1:])
        return (syncs + late * WEIGHTS * work.parameters / (1 + work.in_bf16)) / _PAYLOAD

    @property
    def waits_s(self) -> list[float]:
        """For each site, the time from its learners' start until they have the weights, or until the run ends."""
        outcome = self.run.outcome
        return [
            max(0.0, (outcome.end_s if site.first_step_s is None else site.first_step_s) - setup.start_s)
            for setup, site in zip(self.run.setup.sites, outcome.sites, strict=True)
        ]

    @property
    def worth(self) -> tuple[float, float] | None:
        """The range of what a step of this run is worth against one of the script alone. Only `auto` was studied."""
        if self.run.settings["preset"] != "auto":
            return None
        steps = [site.steps for site in self.run.outcome.sites]
        learners = self.work.learners * sum(steps) / max(steps) if max(steps) > 0 else 1.0
        low, high = study.speed_ups(learners, self._link_steps(), self.work.steps)
        return low / learners, high / learners

    def _link_steps(self) -> float:
        """Returns the study's measure of a link, for the first site or the median one. A slow merge counts as one."""
        own, shards = self.work.learners, sum(site.shards for site in self.sites)
        first, *others = (
            (own * (shards - site.shards) + (self.learners - own) * site.shards) / shards / min(site.up, site.down)
            for site in self.sites
        )
        steps = 2 * self.work.parameters * max(first, statistics.median_low(others or [0.0])) / self.work.step_s
        return steps if self.run.is_on_schedule else max(steps, _STEPS_FOR_BF16 * self.run.steps)

    def needs(self, index: int) -> Needs:
        site, used, own = self.sites[index], self.run.outcome.sites[index], self._footprint(index)
        shards, whole = sum(one.shards for one in self.sites), self._footprint(0)
        hosted = shards if index == 0 else site.shards  # The first site has all at the start and at the end.
        memory = _LAUNCHER_BYTES + self.work.memory + self.work.learners * own.learner_memory
        memory += hosted * (_SHARD_BYTES + whole.syncer_memory // shards) + used.contribution_bytes
        snapshots = int(self.time_s // _SNAPSHOT_EVERY_S)
        disk = own.disk + min(own.snapshots(), snapshots * own.snapshot) + self.learners * _LOG_BYTES
        disk += 2 * whole.version * hosted // shards if index else 0
        return Needs(memory, disk, used.up_bytes_per_s / _PAYLOAD, used.down_bytes_per_s / _PAYLOAD)

    def _footprint(self, index: int) -> Footprint:
        settings = self.run.settings
        is_lockstep = settings["mode"] == "lockstep"
        return Footprint(self.work.parameters, self.work.learners, index > 0, settings["outer_optimizer"], is_lockstep)
