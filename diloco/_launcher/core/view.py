"""What the launcher's decisions need from one status of the syncer."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from diloco._base.shard_status import Status
from diloco._launcher.core.posts import Offer, Roster

Steps = Mapping[int, int]  # the number of outer steps, by fragment
NO_LABEL = "none"  # A site that returns confirms this, since the syncer takes no empty label.
QUIET_S = 12.0  # A site's launcher asks for the status more often than this.
REUSE_S = 16.0  # While nothing happens in a run with hosts, it asks the shards after the first only this often.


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


class ShardView(NamedTuple):
    """What one shard says, as far as the decisions about its host need that."""

    epoch: int
    steps: Steps  # empty until it has the weights of all its fragments
    learners: frozenset[str] = frozenset()  # that are connected, and have work to deliver
    sites: frozenset[str] = frozenset()  # whose launchers have asked it lately
    upload_s: Mapping[str, float] = {}  # by learner, for its updates to this shard in one sync, once that is measured
    storage_error: str = ""
    # Only a hosted shard has the rest.
    term: str = ""
    clock_s: float = 0.0
    permit_s: float = 0.0  # that are left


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
    shards: Mapping[int, ShardView] = {}  # those that have answered
    roster: Roster | None = None
    offers: Mapping[str, Offer] = {}  # by site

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

    @property
    def awaits_hosts(self) -> bool:
        """Whether only shards that are with other sites or on their way are silent. The first site sees to those."""
        return bool(self.silent and self.roster and self.silent <= {term.shard for term in self.roster.wants})

    def has_trained(self, site: str) -> bool:
        return self.has_model and site in map(site_of, self.trained)

    @property
    def label(self) -> str:
        """A short text that identifies the weights."""
        return f"{zlib.crc32(repr((self.timeline, self.versions, self.has_weights or self.tokens)).encode()):08x}"


def view_of(status: Status) -> View:
    sites, storage, shards = status.get("sites", {}), status["storage"], status.get("shards", ())
    answers = {one["index"]: one["status"] for one in shards if one.get("status") and sites}
    posts = dict(answers[0]["sites"].get("posts", {})) if 0 in answers else {}  # A host could forge those of its shard.
    roster = posts.pop("@operator", "")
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
        stopped_early=status["stopped_early"],
        shard_lag=max((status["run_tokens"] - one["run_tokens"] for one in shards if not one["error"]), default=0),
        timeline=sites.get("timeline", ""),
        awaits_weights=sites.get("awaits_weights", False),
        stopping=sites.get("stopping", False),
        final=sites.get("final", False),
        asked_s={site_of(ids): seconds for ids, seconds in sites.get("asked_s", {}).items()},
        confirmed={site_of(ids): label for ids, label in sites.get("confirmed", {}).items() if label != NO_LABEL},
        shards={index: _shard(answer) for index, answer in answers.items()},
        roster=Roster.parse(roster) if roster else None,
        offers={site_of(ids): offer for ids, text in posts.items() if site_of(ids) and (offer := Offer.parse(text))},
    )


def _shard(status: Status) -> ShardView:
    versions = {one["index"]: one["version"] for one in status["fragments"]}
    rows = [row for row in status["learners"] if row["state"] != "gone" and not row["finished"]]
    asked_s, reuse_s = status.get("sites", {}).get("asked_s", {}), REUSE_S if status["shard"][0] else 0.0
    return ShardView(
        epoch=status["epoch"],
        steps={index: n for index, (_, n) in versions.items()} if all(epoch for epoch, _ in versions.values()) else {},
        learners=frozenset(row["id"] for row in rows),
        sites=frozenset(site_of(ids) for ids, seconds in asked_s.items() if seconds < QUIET_S + reuse_s),
        upload_s={row["id"]: row["upload_s_per_sync"] for row in rows if row["upload_s_per_sync"]},
        storage_error=(status["storage"] or {}).get("error", ""),
        **{key: status["hosted"][key] for key in ("term", "clock_s", "permit_s") if "hosted" in status},
    )


def _member(row: Status) -> LearnerView:
    flags = row["state"] != "gone", row["finished"], row["merged_fraction"] > 0
    pace = row["clock"], row["step_s"], row["upload_s_per_sync"]
    outer_steps = sum(steps for _, steps in row["versions"])
    return LearnerView(row["incarnation"], row["step"], *flags, row["last_contact_s"], row["host"], *pace, outer_steps)
