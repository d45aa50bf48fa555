"""Optimizer state that is divided among the replicas of an island, as ZeroRedundancyOptimizer divides it.

Only rank 0 of such an island has a connection to the syncer, so the other ranks hand their share to it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from diloco._model.island import Island, all_come
from diloco._model.parameters import has_plain_storage
from diloco._model.state.serialise import as_tensor, pack, tensors_in, unpack
from diloco._model.state.state import Moments, State

_TOLERANCE = 1e-2  # replicas may round the same state differently


class Pool:
    """Collects the state of all ranks on rank 0.

    After the first step the ranks compare their state, unless the optimizer is one of torch.optim's. Then they know
    whether all have the same, each has that of other parameters, or they have different state for one parameter.
    """

    def __init__(self, state: State, island: Island | None) -> None:
        self._state, self._island = state, island
        # The ranks of an island with DTensors have a connection each, and are asked one by one.
        self._undecided = island is not None and not island.model.has_shards()
        self._steps = 0
        self.conflict = ""  # why the state cannot be given
        self._news: tuple[Any, Tensor] | None = None  # the broadcast that says whether rank 0 has a request
        self.divided = False

    @property
    def active(self) -> bool:
        return self._undecided or self.divided

    def after_step(self) -> None:
        """Finds out how the state is divided. All ranks call it together while the pool is active."""
        if not self._undecided or self._island is None:
            return
        self._steps += 1
        if self._state.is_known() and self._island.model.stages == 1:  # stages may have different optimizers
            self._undecided = False
        elif self._steps & (self._steps - 1) == 0:
            self._compare(self._island.gather({name: _size(own) for name, own in self._state.moments().items()}))

    def _compare(self, ranks: list[dict[str, float]]) -> None:
        sizes: dict[str, float] = {}
        for rank in ranks:
            for name, size in rank.items():
                if not math.isfinite(size):
                    return
                if not math.isclose(sizes.setdefault(name, size), size, rel_tol=_TOLERANCE):
                    self.conflict = f"its ranks keep different optimizer state for '{name}', which cannot be combined"
        self._undecided = not any(sizes.values())
        assert self._island is not None
        stage_of = self._island.model.stage_of
        divided = any(
            own.keys() != ranks[stage_of.index(stage)].keys() for own, stage in zip(ranks, stage_of, strict=True)
        )
        if divided and self._island.model.stages > 1:
            self.conflict = "its optimizer state is divided among the ranks of pipeline stages, which cannot collect it"
        self.divided = divided and not self.conflict

    def announce(self, request: bytes | None) -> bytes | None:
        """Returns rank 0's request on all ranks, which call it together. It comes a step late, so that none waits."""
        assert self._island is not None
        news, self._news = self._news, None
        with all_come("give its state"):
            if news is not None:
                news[0].wait()
                if news[1].item():
                    name = self._island.from_leader(None if request is None else request.hex())
                    return None if name is None else bytes.fromhex(name)
            flag = torch.tensor([int(request is not None)], device="cpu")
            self._news = self._island.talk.broadcast([flag]), flag
        return None

    def collect(self, names: set[str] | None, *, values: bool) -> Moments | str:
        """Returns on rank 0 the state of these parameters, or of all, or why there is none.

        All ranks call it together. Without `values` the tensors have only their shape and dtype.
        """
        assert self._island is not None
        mine = {name: own for name, own in self._state.moments().items() if names is None or name in names}
        fault, data = "", torch.empty(0, dtype=torch.uint8, device="cpu")
        try:
            data = as_tensor(pack(mine if values else _outlines(mine)))
        except TypeError as error:
            fault = str(error)
        told = self._island.gather((fault, len(data)))
        if faults := [text for text, _ in told if text]:
            return str(faults[0])
        found: Moments = {}
        with all_come("give its state"):
            if self._island.rank > 0:
                self._island.talk.send([data], 0, 0).wait()
                return found
            for rank, (_, size) in enumerate(told):
                if rank > 0:
                    data = torch.empty(size, dtype=torch.uint8, device="cpu")
                    self._island.talk.recv([data], rank, 0).wait()
                found |= unpack(data.numpy().tobytes())
        found = {p.name: found[p.name] for p in self._state.parameters if p.name in found}
        return found if values else _placeholders(found)


def _size(tree: Any) -> float:
    """Returns the L1 norm of a state's floating-point tensors, by which ranks compare states, or 1 if it has none."""
    floats = [one for one in tensors_in(tree) if one.dim() > 0 and one.is_floating_point() and has_plain_storage(one)]
    return (
        sum(float(torch.linalg.vector_norm(one.detach(), 1, dtype=torch.float32)) for one in floats) if floats else 1.0
    )


def _outlines(moments: Moments) -> Moments:
    """Returns each entry's number of bytes, and whether it is a list."""
    return {
        name: {key: (byte_count(value), isinstance(value, list)) for key, value in own.items()}
        for name, own in moments.items()
    }


def _placeholders(outlines: Mapping[str, Mapping[str, tuple[int, bool]]]) -> Moments:
    def placeholder(size: int, listed: bool) -> Any:
        tensor = torch.empty(size, dtype=torch.uint8, device="meta")
        return [tensor] if listed else tensor

    return {name: {key: placeholder(*entry) for key, entry in own.items()} for name, own in outlines.items()}


def byte_count(tree: Any) -> int:
    """Counts the bytes of the unsharded tensors, without counters."""
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(tree) if tensor.dim() > 0)
