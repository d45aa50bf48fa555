"""Checks that ranks which hold the same elements keep the same values. Only one rank's values are sent, so the work of
the others would be lost without a word if they differed.

A tensor is reduced to a sketch: four random projections of all its elements. Sketches are linear, so the distance
between two ranks' sketches can be held against how far training has moved them. One all-reduce gives every rank the
largest and the smallest value of each, so all ranks come to the same verdict at the same step.
"""

from __future__ import annotations

import math

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup

from diloco._base.errors import Advised, name_list
from diloco._model.dist.island_model import KEEP_NAMES, Copy
from diloco._model.download import HostCopy
from diloco._model.parameters import Parameter

_EVERY = 16  # steps between two checks, after checks at steps 1, 2, 4 and 8
_TENSORS = 16  # in one check; they take turns
_COLUMNS = 251  # a prime, so that a column is none of the tensor's own, whose changes may sum to zero
_PROJECTIONS = 4
_ROUNDING = 1e-5  # of a sketch: two ranks may add in another order
_DRIFT = 0.1  # of the movement; kernels that are not deterministic stay far below it
_FADING = 0.9  # of the movement, from one check of a tensor to its next

_REMEDY = (
    "Ranks with the same tensor are taken for replicas, and only the first one's values are sent. If they are meant "
    "to be replicas, average their gradients (DistributedDataParallel); if you do, one rank has corrupted its weights, "
    f"so test its hardware. If they are pipeline stages, their names collide. {KEEP_NAMES}"
)


class ReplicaCheck:
    """Compares the sketches of replicas. All ranks of `group` make the same calls in the same order."""

    def __init__(self, group: ProcessGroup, copies: list[Copy], parameters: list[Parameter]) -> None:
        self._group, self._copies = group, copies
        by_name = {parameter.name: parameter for parameter in parameters}
        self._own = {row: by_name[copy.name] for row, copy in enumerate(copies) if group.rank() in copy.ranks}
        numbers = {name: number for number, name in enumerate(dict.fromkeys(copy.name for copy in copies))}
        self._turns: list[list[int]] = [[] for _ in range(math.ceil(len(numbers) / _TENSORS))]
        for row, copy in enumerate(copies):
            self._turns[numbers[copy.name] % len(self._turns)].append(row)
        generator = torch.Generator("cpu").manual_seed(0)
        self._projection = torch.randn(_COLUMNS, _PROJECTIONS, generator=generator, dtype=torch.float64, device="cpu")
        self._last = self._projection.new_zeros(len(copies), 2, _PROJECTIONS)  # largest, and minus the smallest
        self._moved = self._projection.new_zeros(len(copies))
        self._began_apart = self._projection.new_zeros(len(copies))
        self._steps = self._checks = 0
        self._read: list[tuple[int, list[int], HostCopy]] = []
        self._pending: list[tuple[int, list[int], Tensor, dist.Work]] = []

    def differing(self) -> list[Copy]:
        """Returns the copies that are not equal now. Drift is measured from here on. It waits for all ranks."""
        if not self._copies:
            return []
        rows = list(range(len(self._copies)))
        self._last, work = self._compare(rows, self._sums(rows))
        work.wait()
        self._began_apart = _spread(self._last).nan_to_num(0.0, 0.0, 0.0)
        apart = self._began_apart > _ROUNDING * _size(self._last)
        return [copy for copy, differs in zip(self._copies, apart.tolist(), strict=True) if differs]

    def before_boundary(self) -> None:
        """Begins a check, if one is due. An adoption could hide the drift, so the values are read before it.
        They are compared one step later, when they have come from the device."""
        self._steps += 1
        if self._read:
            step, rows, sums = self._read.pop()
            self._pending.append((step, rows, *self._compare(rows, sums)))
        early = self._steps < _EVERY and self._steps.bit_count() == 1
        if self._copies and (early or self._steps % _EVERY == 0):
            rows = self._turns[self._checks % len(self._turns)]
            self._checks += 1
            self._read.append((self._steps, rows, self._sums(rows)))

    def after_boundary(self) -> None:
        """Ends a comparison that all ranks have begun by now. ValueError if replicas have drifted."""
        if not self._pending or self._pending[0][0] + 1 == self._steps:
            return
        step, rows, now, work = self._pending.pop(0)
        work.wait()
        moved = (now - self._last[rows]).norm(dim=2).amax(dim=1).nan_to_num(0.0, 0.0, 0.0)
        self._moved[rows] = torch.maximum(moved, _FADING * self._moved[rows])
        self._last[rows] = now
        allowed = self._began_apart[rows] + _DRIFT * self._moved[rows] + _ROUNDING * _size(now)
        drifted = [self._copies[row] for row, over in zip(rows, (_spread(now) > allowed).tolist(), strict=True) if over]
        if drifted:
            raise ValueError(
                Advised(
                    f"after step {step} {describe(drifted)}; expected equal ones. {_REMEDY}",
                    ". If each rank is a worker of its own, pass island=False and give each a learner_id",
                )
            )

    @torch.no_grad()
    def _sums(self, rows: list[int]) -> HostCopy:
        return HostCopy([_column_sums(self._own[row].real) for row in rows if row in self._own])

    def _compare(self, rows: list[int], sums: HostCopy) -> tuple[Tensor, dist.Work]:
        """Starts the all-reduce of the sketches.

        Values that are not finite are left out: the syncer refuses those, and all ranks then start anew.
        """
        extremes = self._projection.new_full((len(rows), 2, _PROJECTIONS), -math.inf)
        held = [place for place, row in enumerate(rows) if row in self._own]
        if held:
            sketches = torch.stack(sums.get()).double() @ self._projection
            extremes[held] = torch.stack([sketches, -sketches], dim=1).nan_to_num(-math.inf, -math.inf, -math.inf)
        options = dist.AllreduceOptions()
        options.reduceOp = dist.ReduceOp.MAX  # type: ignore[assignment]
        return extremes, self._group.allreduce([extremes], options)


def describe(copies: list[Copy]) -> str:
    names = name_list(dict.fromkeys(copy.name for copy in copies))
    first = copies[0].ranks
    ranks = ", ".join(map(str, first[:4])) + (" and others" if len(first) > 4 else "")
    return f"ranks {ranks} of this island have different values of {names}"


def _column_sums(values: Tensor) -> Tensor:
    flat = values.detach().reshape(-1)
    in_rows = len(flat) - len(flat) % _COLUMNS
    sums = flat[:in_rows].reshape(-1, _COLUMNS).sum(dim=0, dtype=torch.float32)
    sums[: len(flat) - in_rows] += flat[in_rows:]
    return sums


def _spread(extremes: Tensor) -> Tensor:
    spread: Tensor = extremes.sum(dim=1).norm(dim=1)
    return spread


def _size(extremes: Tensor) -> Tensor:
    size: Tensor = extremes.norm(dim=2).amax(dim=1)
    return size
