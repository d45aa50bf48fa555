"""What the launcher's decisions need from one status of the syncer."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from diloco._base.shard_status import Status, has_stopped_early

Steps = Mapping[int, int]  # the number of outer steps, by fragment
NO_LABEL = "none"  # A site that returns confirms this, since the syncer takes no empty label.


def lacking(held: Steps, wanted: Steps) -> int:
    """Returns how many of the wanted outer steps are missing."""
    return sum(max(0, steps - held.get(index, 0)) for index, steps in wanted.items())


def site_of(learner: str) -> str:
    """Returns a learner's site, or "" for the first one."""
    return learner.partition(".")[0] if "." in learner else ""


class LearnerView(NamedTuple):
    """The newest incarnation of a learner."""

    incarnation: str
    step: int
    connected: bool
    delivered: bool  # whether it has handed over its last work
    merged: bool
    silent_s: float = 0.0
    host: str = ""
    clock: int = 0
    step_s: float = 0.0
    upload_s: float = 0.0  # for the updates of one sync
    outer_steps: int = 0  # of the weights that it has adopted, summed over fragments


class View(NamedTuple):
    members: Mapping[str, LearnerView] = {}
    tokens: int = 0
    budget: int = 0
    quorum: int = 1
    lockstep: bool = False
    max_learners: int = 0
    versions: Mapping[int, tuple[int, int]] = {}  # (0, 0) until a learner has joined this process of the shard
    silent: frozenset[int] = frozenset()  # the shards that have not answered
    trained: frozenset[str] = frozenset()  # the learners that have made a step in any launch
    rounds_merged: int = 0
    in_flight: bool = False  # whether delivered work waits for its merge
    rounds_open: bool = False
    merge_s: float = 0.0
    size: int = 0  # of the weights, in bytes
    paused: bool = False
    storing: bool = False
    storage_error: str = ""
    rounds_wait: bool = False  # whether rounds are waiting for the disk
    uptime_s: float = 0.0
    stopped_early: bool = False  # whether a script has decided so for all learners
    shard_lag: int = 0  # the most of the run's tokens that any shard has not counted
    # Only a run with --listen has the rest.
    timeline: str = ""  # it changes when the run goes back to a snapshot or begins anew
    awaits_weights: bool = False  # whether the syncer has lost its state, and takes only trained weights
    stopping: bool = False
    final: bool = False
    asked_s: Mapping[str, float] = {}  # by site, the time since its last request
    confirmed: Mapping[str, str] = {}  # by site, the `label` of the weights that it has

    @property
    def spent(self) -> bool:
        return 0 < self.budget <= self.tokens

    @property
    def ends_by_budget(self) -> bool:
        """Whether the budget ends the run, and not its scripts."""
        return bool(self.budget) and not self.stopped_early

    @property
    def connected(self) -> list[str]:
        return [name for name, member in self.members.items() if member.connected]

    @property
    def steps(self) -> Steps:
        return {index: steps for index, (epoch, steps) in self.versions.items() if epoch}

    @property
    def has_weights(self) -> bool:
        """Whether every shard has chosen between its stored weights and those of the learners."""
        return not self.silent and 0 < len(self.steps) == len(self.versions)

    @property
    def has_model(self) -> bool:
        """Whether the weights are trained. Until a learner has joined, only the token count shows that."""
        return not self.awaits_weights and (any(self.steps.values()) or (self.tokens > 0 and not self.has_weights))

    @property
    def can_seed(self) -> bool:
        """Whether a new learner would get the run's weights. Otherwise it would train alone from its initial ones."""
        return not (self.silent or self.awaits_weights)

    def has_trained(self, site: str) -> bool:
        return self.has_model and site in map(site_of, self.trained)

    @property
    def label(self) -> str:
        """A short text that identifies the weights."""
        return f"{zlib.crc32(repr((self.timeline, self.versions, self.has_weights or self.tokens)).encode()):08x}"


def view_of(status: Status) -> View:
    sites, storage, shards = status.get("sites", {}), status["storage"], status.get("shards", ())
    return View(
        members={row["id"]: _member(row) for row in status["learners"]},
        tokens=status["run_tokens"],
        budget=int(status["settings"]["max_tokens"]),
        quorum=status["quorum"],
        lockstep=status["mode"] == "lockstep",
        max_learners=int(status["settings"]["max_learners"]),
        versions={one["index"]: tuple(one["version"]) for one in status["fragments"]},
        silent=frozenset(one["index"] for one in shards if one["error"]),
        trained=frozenset(name for name, tokens in status["trained"].items() if tokens),
        rounds_merged=status["rounds_merged"],
        in_flight=status["ledger"]["in_flight"] > 0,
        rounds_open=bool(status["rounds"]),
        merge_s=status["timings"]["expected_merge_s_per_sync"] or 0.0,
        size=4 * sum(one["numel"] for one in status["fragments"]),
        paused=status["paused"],
        storing=storage["waiting"] > 0,
        storage_error=storage["error"],
        rounds_wait=storage["rounds_wait"],
        uptime_s=status["uptime_s"],
        stopped_early=has_stopped_early(status),
        shard_lag=max((status["run_tokens"] - one["run_tokens"] for one in shards if not one["error"]), default=0),
        timeline=sites.get("timeline", ""),
        awaits_weights=sites.get("awaits_weights", False),
        stopping=sites.get("stopping", False),
        final=sites.get("final", False),
        asked_s={site_of(ids): seconds for ids, seconds in sites.get("asked_s", {}).items()},
        confirmed={site_of(ids): label for ids, label in sites.get("confirmed", {}).items() if label != NO_LABEL},
    )


def _member(row: Status) -> LearnerView:
    flags = row["state"] != "gone", row["finished"], row["merged_fraction"] > 0
    pace = row["clock"], row["step_s"], row["upload_s_per_sync"]
    outer_steps = sum(steps for _, steps in row["versions"])
    return LearnerView(row["incarnation"], row["step"], *flags, row["last_contact_s"], row["host"], *pace, outer_steps)
