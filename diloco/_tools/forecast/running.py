"""Describes a run that is under way by what its syncer has timed, which is enough before the first sync has ended."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf

from diloco._base.shard_status import Status
from diloco._C_light import RunSetup, SiteSetup
from diloco._tools.forecast.simulated import ENDLESS, Load, fragments_of, setting_values

_SETTLED_AFTER = 4  # steps of a learner; its first ones are slow
_MOST_LEARNERS = 8  # So many stand for all, since the rule gives more the same interval.


def _given_settings(status: Status) -> dict[str, str]:
    """Returns the settings that make a run like this one, without those that its preset chooses."""
    fitted = set(status.get("fitted", ()))
    fitted |= {f"{way}_dtype" for way in ("wire", "downlink") if f"{way}_bits" in fitted}
    return {name: value for name, value in status["settings"].items() if name not in fitted}


def setup_of(status: Status, own: Collection[str] = ()) -> RunSetup | None:
    """Returns None until enough is timed. A joined site names its `own` learners, whose links must be among that.

    Each learner is a site with its share of the bandwidth along its path, so the first site's are unlimited.
    """
    # In a continued run, a learner may begin by replaying the unmerged steps of a snapshot, which take no time.
    settled = _SETTLED_AFTER + (2 * int(status["settings"]["sync_every"]) if status.get("epoch", 1) > 1 else 0)
    rows = [row for row in status["learners"] if row["state"] == "live" and row["step"] >= settled and row["step_s"]]
    has_own = any(row["id"] in own and row["upload_s_per_sync"] and row["download_s_per_sync"] for row in rows)
    merge_s = status["timings"]["expected_merge_s_per_sync"]
    if not (rows and merge_s and (has_own or not own)):
        return None
    return setup_with(
        status, map(site_of, rows), merge_s, [(one["numel"], 0, one["numel"]) for one in status["fragments"]]
    )


def site_of(row: Mapping[str, float]) -> SiteSetup:
    up, down = (row[f"{way}_bytes_per_sync"] / (row[f"{way}_s_per_sync"] or inf) for way in ("upload", "download"))
    return SiteSetup(step_s=row["step_s"], up_bytes_per_s=up, down_bytes_per_s=down or up)


def setup_with(status: Status, learners: Iterable[SiteSetup], merge_s: float, loads: Sequence[Load]) -> RunSetup:
    """Returns the run with these learners. One shard has merged its part of the model in `merge_s`."""
    ranked = sorted(learners, key=lambda site: site.up_bytes_per_s or inf)
    count = min(len(ranked), _MOST_LEARNERS)
    sample = [ranked[len(ranked) * (2 * index + 1) // (2 * count)] for index in range(count)]
    shards = len({fragment["shard"] for fragment in status["fragments"]}) or 1
    first = SiteSetup(learners=0, step_s=sample[0].step_s, shards=shards, merge_s=shards * merge_s)
    quorum = max(1, min(count, status["quorum"] * count // len(ranked)))
    return RunSetup(
        setting_values(_given_settings(status) | {"min_quorum": str(quorum)}),
        fragments_of(loads),
        (first, *sample),
        ENDLESS,
        orthogonal=bool(status.get("rule", {}).get("orthogonal")),
    )
