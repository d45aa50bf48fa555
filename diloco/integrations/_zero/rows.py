"""ZeRO cuts a tensor at any element, and the ranks of an island hold whole rows.

A row belongs to the rank that has its first element. Usually a rank's rows are a view of ZeRO's own memory. Where its
last row continues on another rank they are a copy, and only the rest of that row travels between the two.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from diloco._loop.toolkit import Span, device_of_collectives


class ZeroPiece(NamedTuple):
    """Describes what this rank stores of a parameter."""

    parameter: Tensor
    shape: torch.Size
    ranges: list[range]  # of the parameter's elements, by rank
    flat: Tensor
    at: int  # where in `flat` this rank's elements begin

    @property
    def own(self) -> range:
        return self.ranges[dist.get_rank()]

    def within(self, flat: Tensor) -> Tensor:
        """Returns its elements in a tensor that is laid out like its own `flat`."""
        return flat.detach()[self.at : self.at + len(self.own)]


class Rows:
    """Presents ZeRO's pieces as complete rows, by parameter in `tensors`.

    The constructor, read() and write() are collective.
    """

    def __init__(self, pieces: Sequence[ZeroPiece]) -> None:
        self._copied: list[tuple[Tensor, Tensor]] = []  # the same elements in ZeRO's memory and in the rows
        self._lent: list[list[Tensor]] = [[] for _ in range(dist.get_world_size())]  # by the rank that has the row
        self._borrowed: list[list[Tensor]] = [[] for _ in self._lent]  # by the rank that stores them
        self._crossing: Tensor | None = None  # has the dtype and device of what travels, if any rank sends something
        self.tensors = {piece.parameter: self._rows_of(piece) for piece in pieces}
        self.read()

    def _rows_of(self, piece: ZeroPiece) -> Tensor:
        stored, own, rank = piece.within(piece.flat), piece.own, dist.get_rank()
        if len(piece.ranges) == 1:
            return stored.view(piece.shape)
        row = max(1, piece.shape[1:].numel())
        wanted = [range(one.start + -one.start % row, one.stop + -one.stop % row) for one in piece.ranges]
        wanted = wanted if piece.shape else [range(1)] * len(wanted)
        mine, values = wanted[rank], _common(stored, own, wanted[rank])
        if len(values) < len(mine):
            source, values = values, stored.new_empty(len(mine))
            self._copied.append((source, _common(values, mine, own)))
        if wanted != piece.ranges:
            self._crossing = stored.new_empty(0, device=device_of_collectives(stored))
            for other in set(range(len(wanted))) - {rank}:
                self._lent[other] += filter(len, [_common(stored, own, wanted[other])])
                self._borrowed[other] += filter(len, [_common(values, mine, piece.ranges[other])])
        shape = (len(mine) // row, *piece.shape[1:]) if piece.shape else ()
        return Span(values.view(shape), mine.start, piece.shape, own)

    def read(self) -> None:
        """Updates the rows after ZeRO has changed its memory."""
        for stored, rows in self._copied:
            rows.copy_(stored)
        self._exchange(self._lent, self._borrowed)

    def write(self) -> None:
        """Updates ZeRO's memory after the learner may have changed the rows."""
        for stored, rows in self._copied:
            stored.copy_(rows)
        self._exchange(self._borrowed, self._lent)

    def _exchange(self, sources: list[list[Tensor]], targets: list[list[Tensor]]) -> None:
        if self._crossing is None:
            return
        sizes_out, sizes_in = ([sum(map(len, each)) for each in side] for side in (sources, targets))
        sent = torch.cat([self._crossing, *(one.to(self._crossing.device) for each in sources for one in each)])
        received = sent.new_empty(sum(sizes_in))
        dist.all_to_all_single(received, sent, sizes_in, sizes_out)
        if places := [one for each in targets for one in each]:
            torch._foreach_copy_(places, received.to(places[0].device).split_with_sizes([len(one) for one in places]))


def _common(values: Tensor, held: range, other: range) -> Tensor:
    """Returns those of `values`, which are the elements `held`, that are also in `other`."""
    return values[max(0, other.start - held.start) : max(0, other.stop - held.start)]
