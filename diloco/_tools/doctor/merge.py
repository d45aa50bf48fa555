"""Whether the syncer can merge one sync of the model while the learners make sync_every steps."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping

import torch

from diloco._tools.doctor.report import Report, Wrong
from diloco._tools.report import cores
from diloco._tools.units import duration

Stack = tuple[int, int, int]  # matrices, rows, columns
_HEADROOM = 1.5  # of the advice, because the times of merges and steps vary
_SAMPLE_SIDE = 1024  # larger matrices are merged at about the same rate


def iso_operations(stacks: Iterable[Stack]) -> int:
    """Floating-point operations of one Newton-Schulz iteration: two triangles of Gram matrices and one product."""
    return sum(count * min(shape) ** 2 * (3 * max(shape) + min(shape)) for count, *shape in stacks)


def iso_seconds(stacks: list[Stack]) -> float:
    """An estimate from a sample of the costliest matrix on all cores of this machine, which the syncer would use."""
    _, rows, columns = max(stacks, key=lambda stack: iso_operations([stack]))
    shrink = max(1.0, math.sqrt(rows * columns) / _SAMPLE_SIDE)
    sample = torch.randn(math.ceil(rows / shrink), math.ceil(columns / shrink))
    threads = torch.get_num_threads()
    torch.set_num_threads(cores())
    try:
        torch.ops.diloco.isotropic(sample)  # to warm up
        began = time.perf_counter()
        torch.ops.diloco.isotropic(sample)
        took = time.perf_counter() - began
    finally:
        torch.set_num_threads(threads)
    return took * iso_operations(stacks) / max(1, iso_operations([(1, sample.shape[0], sample.shape[1])]))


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
            f"{math.ceil(_HEADROOM * merge_s / step_s)} or more, or give the syncer more cores (see --merge-threads) "
            f"or a GPU (merge_device of diloco.Syncer){cheaper}",
            merge_s_per_sync=merge_s,
        )
    report.add("merge", "ok", text, merge_s_per_sync=merge_s)
