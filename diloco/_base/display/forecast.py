"""The sync interval to expect of a run, what bounds it, and how to lift that bound."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, replace
from itertools import compress
from typing import Literal

from diloco._base.display.units import duration
from diloco._base.light import light
from diloco._base.shard_status import Status

Bound = Literal["link", "merge", "learner"]
_SETTLED_AFTER = 4  # steps of a learner; its first ones are slow
_INT4_BITS = 4
_NARROWER = {"f32": "bf16", "bf16": "int8", "param": "int8", "int8": "int4"}


@dataclass(frozen=True)
class Forecast:
    """All times but `step_s` are for one sync of the whole model, and 0 if they are not known."""

    settings: Mapping[str, str]
    step_s: float
    fragments: int  # of one shard
    merge_s: float
    up_s: float
    down_s: float
    encode_s: float = 0.0  # on a learner's CPU, which training waits for
    on_device: bool = False  # the merge
    early_steps: float = 0.0  # the shorter interval of a young run, or 0

    def with_fitted(self, names: Container[str]) -> Forecast:
        """Returns the forecast after the preset has chosen these settings. The times must lack entropy coding."""
        shares = light.packed_shares(self.asked, self.up_s / self.step_s, self.down_s / self.step_s)
        settings, times = dict(self.settings), []
        for way, seconds, share in zip(("wire", "downlink"), (self.up_s, self.down_s), shares, strict=True):
            if f"{way}_bits" in names:
                settings[f"{way}_bits"] = f"{_INT4_BITS * share:.2g}"
            is_packed = settings[f"{way}_dtype"] == "int4"
            times.append(seconds * float(settings[f"{way}_bits"]) / _INT4_BITS if is_packed else seconds)
        return replace(self, settings=settings, up_s=times[0], down_s=times[1])

    @property
    def asked(self) -> int:
        return int(self.settings["sync_every"])

    @property
    def link_s(self) -> float:
        return max(self.up_s, self.down_s)

    @property
    def _training_s(self) -> float:
        return self.asked * self.step_s + self.encode_s

    @property
    def seconds(self) -> float:
        """Fragments overlap, so the slowest stage counts. But each must be back before it is sent again."""
        there_and_back = (self.up_s + self.merge_s + self.down_s) / self.fragments
        return max(self._training_s, self.merge_s, self.link_s, there_and_back)

    @property
    def steps(self) -> float:
        waits = self.settings["mode"] == "lockstep"
        return self.asked if waits or self.bound == "learner" else (self.seconds - self.encode_s) / self.step_s

    @property
    def bound(self) -> Bound:
        if self.seconds <= self._training_s:
            return "learner"
        return "merge" if self.merge_s >= self.link_s else "link"

    @property
    def remedy(self) -> str:
        if self.bound == "learner":
            if self.encode_s > self.asked * self.step_s:
                return "More DILOCO_STAGING_THREADS lift that bound, and so does a GPU with diloco's CUDA kernels"
            return "--setting sync_every=N changes the interval"
        if self.seconds > max(self.merge_s, self.link_s):
            return "A larger --setting num_fragments=N lifts that bound, since transfers and merges then overlap"
        if self.bound == "merge" and self.on_device:
            return "More --shards, each with a GPU, lift that bound"
        if self.bound == "merge":
            return "More --merge-threads on free cores, or --merge-device cuda, lift that bound"
        slow = (("wire", self.up_s), ("downlink", self.down_s))
        halving = [self._halving(way) for way, seconds in slow if seconds > self._training_s]
        if not all(halving):
            return "A faster link lifts that bound"
        return f"A faster link lifts that bound, and {' '.join(halving)} halves the bytes at some cost in loss"

    def _halving(self, way: str) -> str:
        """Returns the flag that halves the bytes of one direction, or "" if none is worth it."""
        codec = self.settings[f"{way}_dtype"]
        if codec == "int4" and float(self.settings[f"{way}_bits"]) == _INT4_BITS:
            return f"--setting {way}_bits=2"
        return f"--setting {way}_dtype={_NARROWER[codec]}" if codec in _NARROWER else ""

    def __str__(self) -> str:
        asked = ", on schedule" if round(self.steps) == self.asked else f" instead of every {self.asked}"
        bound = {"learner": "Only the learners' speed bounds", "merge": "The merge bounds", "link": "The link bounds"}[
            self.bound
        ]
        times = {"of merging": self.merge_s, "on the link": self.link_s, "of a learner's CPU": self.encode_s}
        *first, last = [f"{duration(seconds)} {what}" for what, seconds in times.items() if seconds] or ["no time"]
        needs = f"{', '.join(first)} and {last}" if first else last
        expect = "Expect"
        if 0 < round(self.early_steps) < round(self.steps):
            expect = (
                f"The run syncs every {self.early_steps:.0f} steps now, and less often as it goes on. Later, expect"
            )
        return (
            f"{expect} a sync every {self.steps:.0f} steps ({duration(self.seconds)}){asked}. {bound} it: a step takes "
            f"{duration(self.step_s)}, and one sync needs {needs}. {self.remedy}."
        )


def forecast_of(status: Status, own: Collection[str] = ()) -> Forecast | None:
    """Forecasts from what a syncer has timed, which is enough before the first sync has ended.

    A joined site names its `own` learners. Their link must have been timed, and counts even if no round waits for it.
    """
    timings = status["timings"]
    # In a continued run, a learner may begin by replaying the unmerged steps of a snapshot, which take no time.
    settled = _SETTLED_AFTER + (2 * int(status["settings"]["sync_every"]) if status.get("epoch", 1) > 1 else 0)
    rows = [row for row in status["learners"] if row["state"] == "live" and row["step"] >= settled]
    if not (rows and timings["step_s"] and timings["expected_merge_s_per_sync"]):
        return None
    links = [(row["upload_s_per_sync"], row["download_s_per_sync"]) for row in rows]
    own_links = [link for row, link in zip(rows, links, strict=True) if own and row["id"] in own and all(link)]
    if own and not own_links:
        return None
    fitted, asked = status.get("fitted", {}), int(status["settings"]["sync_every"])
    waited_for = light.links_keep_up(links, timings["step_s"], asked, status["quorum"], "sync_every" in fitted)
    up_s, down_s = max([*compress(links, waited_for), *own_links], key=max)
    fragments = len(status["fragments"]) // len({fragment["shard"] for fragment in status["fragments"]})
    merge_s, on_device = timings["expected_merge_s_per_sync"], "merge_device" in status
    chosen = {name: values.split(" or ")[0] for name, values in fitted.items()}  # shards may differ
    forecast = Forecast(status["settings"] | chosen, timings["step_s"], fragments, merge_s, up_s, down_s, 0, on_device)
    if "sync_every" in fitted and (steps := status.get("rule", {}).get("round_steps", 0)) < forecast.asked:
        forecast = replace(forecast, early_steps=steps)
    if "downlink_bits" in fitted and status["rounds_merged"] < len(status["fragments"]):  # Its rate is not settled yet.
        up_s, down_s = (
            seconds * _INT4_BITS / float(forecast.settings[name])
            for seconds, name in ((up_s, "wire_bits"), (down_s, "downlink_bits"))
        )
        return replace(forecast, up_s=up_s, down_s=down_s).with_fitted(fitted)
    return forecast
