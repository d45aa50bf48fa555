"""Replicas that split the work (`split_replicas=True`). Each rank has a range of every tensor's rows as its part of the
island, as under FSDP2. The anchors are in shared memory, and the ranks exchange what they adopt on the device."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch.distributed import ProcessGroup

from diloco._model.dist.island_model import Box, IslandModel
from diloco._model.dist.rendezvous import gather, timeout_of
from diloco._model.native import _C
from diloco._model.parameters import Parameter

_EXCHANGE_SHARE = 8  # the exchange takes one in so many bytes of device_buffer_bytes
_ALIGNMENT = 64


@dataclass(frozen=True)
class Split:
    """Describes one rank's share of the work."""

    native: _C.Split
    boxes: list[Box | None]  # by parameter, then by buffer; None for another rank's scalar
    largest_bytes: int  # of a rank's rows of one tensor, in f32
    group: ProcessGroup
    exchange_bytes: int

    def ring_bytes(self, buffer_bytes: int) -> int:
        """Returns the size of this rank's ring.

        A fragment that is a row range of one tensor may lie on one rank alone.
        """
        return min(buffer_bytes - self.exchange_bytes, max(buffer_bytes // self.group.size(), 2 * self.largest_bytes))

    def move(self, learner: _C.Learner, device: torch.device) -> bool:
        """Exchanges the rows on that device from now on, if the group can. All ranks call this at the same step."""
        if device.type not in {one.type for one in self.group._device_types}:
            return False
        with torch.inference_mode(False):
            learner.reroute_rows(self.group, torch.empty(self.exchange_bytes, dtype=torch.uint8, device=device))
        return True

    def outlive_group(self, learner: _C.Learner, talk: ProcessGroup) -> None:
        """Reroutes the rows if their process group has been destroyed.

        A learner may finish after destroy_process_group(), as it does at exit. NCCL's communicator is gone by then, so
        the last rows go through host memory, over the island's own group.
        """
        try:
            torch.distributed.get_backend(self.group)
        except ValueError:
            with torch.inference_mode(False):
                learner.reroute_rows(talk, torch.empty(self.exchange_bytes, dtype=torch.uint8, device="cpu"))


def split_work(
    group: ProcessGroup,
    talk: ProcessGroup,
    model: IslandModel,
    parameters: list[Parameter],
    mirrors: list[torch.Tensor],
    buffer_bytes: int,
) -> Split | str:
    """Returns this rank's share, or on all ranks why the work cannot be split. `group` moves the rows. Collective."""
    if model.stages > 1 or model.has_shards():
        return "they hold different parts of the model"
    rank, ranks, tensors = talk.rank(), talk.size(), [parameter.real for parameter in parameters]
    device = next((tensor.device for tensor in tensors if not tensor.is_cpu), tensors[0].device)
    kinds, sizes = zip(*gather(talk, (device.type, buffer_bytes)), strict=True)
    if len(set(kinds)) > 1 or device.type not in {one.type for one in group._device_types}:
        return f"their process group cannot move tensors that are on {' and '.join(sorted(set(kinds)))}"
    cuts = [_cuts(len(tensor) if tensor.dim() else 1, ranks) for tensor in tensors]
    cuts += [[0] + [len(mirror) if mirror.dim() else 1] * ranks for mirror in mirrors]  # buffers are rank 0's
    tensors += mirrors
    elements = [
        [row * tensor.numel() // max(rows[-1], 1) for row in rows] for tensor, rows in zip(tensors, cuts, strict=True)
    ]
    anchors = _share([(each[-1], each[rank]) for each in elements], talk, timeout_of(group).total_seconds())
    if isinstance(anchors, str):
        return anchors
    exchange_bytes = min(min(sizes) // _EXCHANGE_SHARE, sum(tensor.nbytes for tensor in tensors) // ranks)
    with torch.inference_mode(False):
        buffer = torch.empty(max(exchange_bytes // _ALIGNMENT, 1) * _ALIGNMENT, dtype=torch.uint8, device=device)
    largest_bytes = 4 * max(each[1] for each in elements)
    boxes = [_box(tuple(tensor.shape), *rows[rank : rank + 2]) for tensor, rows in zip(tensors, cuts, strict=True)]
    return Split(
        _C.Split(group=group, cuts=cuts, anchors=anchors, buffer=buffer), boxes, largest_bytes, group, len(buffer)
    )


def _cuts(rows: int, ranks: int) -> list[int]:
    """Returns where the rows of each rank begin, and where the last one's end. Rank 0 has as many as any other."""
    return [-(-rows * rank // ranks) for rank in range(ranks + 1)]


def _box(shape: tuple[int, ...], first: int, end: int) -> Box | None:
    if not shape:
        return ((), ()) if first < end else None
    return (first, *(0 for _ in shape[1:])), (end - first, *shape[1:])


def _share(tensors: list[tuple[int, int]], talk: ProcessGroup, timeout_s: float) -> _C.SharedAnchors | str:
    """Maps the memory that rank 0 creates and the others open, or returns on all ranks why one cannot."""

    def mapped(address: str) -> _C.SharedAnchors | str:
        try:
            return _C.SharedAnchors(tensors, talk.rank(), talk.size(), timeout_s, address)
        except ValueError as error:
            return f"rank {talk.rank()} has no shared memory: {error}"

    anchors = mapped("") if talk.rank() == 0 else ""
    if address := gather(talk, "" if isinstance(anchors, str) else anchors.address())[0]:
        anchors = anchors or mapped(address)
    return next(filter(None, gather(talk, anchors if isinstance(anchors, str) else "")), anchors)
