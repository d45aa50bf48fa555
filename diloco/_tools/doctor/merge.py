"""Whether the syncer can merge one sync of the model while the learners make sync_every steps."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

from diloco._base.display.units import duration
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.doctor.report import Report, Wrong

_HEADROOM = 1.5  # of the advice, because the times of merges and steps vary
_IN_A_SYNCER = 1.2  # it also validates, takes checksums and has cold caches; fitted to runs of GPT-2
_SAMPLE = 1 << 22  # elements for each thread; larger matrices are merged at about the same rate


def merge_seconds(specs: list[Spec], settings: dict[str, str], members: int, threads: int, device: str = "") -> float:
    """One sync of the model, extrapolated from real rounds of its costliest matrix on this machine."""
    stacks = _C.iso_stacks(specs, settings)
    side = math.isqrt(min(4 * _SAMPLE, sum(math.prod(shape) for _, shape, _, _ in specs))) + 1
    _, *shape = max(stacks, key=lambda stack: math.prod(stack) * min(stack[1:]), default=(1, side, side))
    shrink = 1.0 if device else max(1.0, math.sqrt(math.prod(shape) / (threads * _SAMPLE)))
    sample: list[Spec] = [("sample", [math.ceil(size / shrink) for size in shape], "float32", [])]
    rule = "iso" if stacks else settings["merge"].replace("iso", "mean")
    alone = settings | {"num_fragments": "1", "merge_overrides": f"sample={rule}", "iso_gain": "1", "iso_floor": "0"}
    native = _C.Workloads(threads)
    native.add_sync(sample, alone, min(members, 64), device)
    native.run("sync")  # to warm up
    took = statistics.median(native.run("sync") for _ in range(5))
    return _IN_A_SYNCER * took * sum(_C.merge_work(specs, settings)) / sum(_C.merge_work(sample, alone))


def report_merge(report: Report, merge_s: float, source: str, settings: Mapping[str, str], step_s: float) -> None:
    """Adds the check `merge`, or raises Wrong. `step_s` is 0 if it is not known."""
    every = int(settings["sync_every"])
    text = f"one sync of the model takes {duration(merge_s)} of merging ({source})"
    if not step_s:
        text += f", which keeps up with steps of {duration(merge_s / every)} or longer; give --step-s to check that"
        return report.add("merge", "note", text, merge_s_per_sync=merge_s)
    text += f", and sync_every = {every} steps take {duration(every * step_s)}"
    if merge_s > every * step_s:
        cheaper = "; merge = rda costs far less than iso, and gives a worse model" if settings["merge"] == "iso" else ""
        raise Wrong(
            f"expected a merge that keeps up, but {text}. Raise sync_every to "
            f"{math.ceil(_HEADROOM * merge_s / step_s)} or more, which leaves a margin, or give the syncer more cores "
            f"(see --merge-threads) or a GPU (--merge-device cuda){cheaper}",
            merge_s_per_sync=merge_s,
        )
    report.add("merge", "ok", text, merge_s_per_sync=merge_s)
