"""Process groups that ranks make for themselves, on the CPU: their collectives mix with nobody else's, and only members
make them. torch's new_group() wants every process of the job, or the same number of groups known to each member.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup
from torch.distributed.distributed_c10d import PrefixStore

from diloco._base.errors import log_warning

_POLL_S = 0.005
_PATIENCE_S = 10.0  # then it is said who is missing


class Meeting:
    """Lets the ranks of `group` meet in the job's store, apart from any earlier meeting.

    All ranks make it together. Raises RuntimeError if one does not come within the group's timeout.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self.rank, self.size = dist.get_rank(group), dist.get_world_size(group)
        self._timeout = timeout_of(group)
        members = dist.get_process_group_ranks(group)
        self._store = PrefixStore("diloco/" + "_".join(map(str, members)), dist.distributed_c10d._get_default_store())
        name = self._call() if self.rank == 0 else self._answer()
        self._store = PrefixStore(name, self._store)

    def _call(self) -> str:
        name = uuid.uuid4().hex
        self._store.set("call", name)
        answers = {}
        patience = _Patience(self._timeout)
        for rank in range(1, self.size):
            while not self._store.check([f"{name}/{rank}"]):
                patience.wait(rank)
            answers[str(rank)] = self._store.get(f"{name}/{rank}").decode()
        self._store.set(f"{name}/go", json.dumps(answers))
        return name

    def _answer(self) -> str:
        """Answers rank 0's call, and returns the meeting's name.

        The store may still hold an earlier call, so this waits until rank 0 has repeated the answer.
        """
        mine, patience = uuid.uuid4().hex, _Patience(self._timeout)
        while True:
            name = self._store.get("call").decode() if self._store.check(["call"]) else ""
            if name:
                self._store.set(f"{name}/{self.rank}", mine)
            if name and self._store.check([f"{name}/go"]):
                answers = json.loads(self._store.get(f"{name}/go"))
                if answers.get(str(self.rank)) == mine:
                    return name
            patience.wait(0)

    def group(self, name: str, members: Sequence[int]) -> ProcessGroup:
        """Makes a Gloo group of these ranks, which alone call this. It has the timeout of the meeting's group."""
        return gloo_group(PrefixStore(name, self._store), list(members).index(self.rank), len(members), self._timeout)


def gloo_group(store: PrefixStore, rank: int, size: int, timeout: timedelta) -> ProcessGroup:
    made = ProcessGroup(store, rank, size)
    backend = dist.ProcessGroupGloo(store, rank, size, timeout)
    made._set_default_backend(ProcessGroup.BackendType.GLOO)
    made._register_backend(torch.device("cpu"), ProcessGroup.BackendType.GLOO, backend)
    return made


class _Patience:
    def __init__(self, timeout: timedelta) -> None:
        self._begun, self._timeout_s, self._said = time.monotonic(), timeout.total_seconds(), False

    def wait(self, rank: int) -> None:
        """Sleeps for a moment. Raises RuntimeError once the timeout has passed."""
        waited = time.monotonic() - self._begun
        if waited >= self._timeout_s:
            raise RuntimeError(f"rank {rank} was not there after {self._timeout_s:g} s")
        if waited >= _PATIENCE_S and not self._said:
            self._said = True
            log_warning(
                "learner-waits", "waiting for rank %d to make its learner too, for %g s at most", rank, self._timeout_s
            )
        time.sleep(_POLL_S)


def gather(group: ProcessGroup, value: Any) -> list[Any]:
    """Returns the values of all ranks, which call it together.

    They travel as JSON, which cannot carry code, so tuples arrive as lists. Raises RuntimeError if a rank is gone.
    """
    return [json.loads(text) for text in gather_bytes(group, json.dumps(value).encode())]


def gather_bytes(group: ProcessGroup, own: bytes) -> list[bytes]:
    data = torch.frombuffer(bytearray(own), dtype=torch.uint8)
    sizes = [int(size) for size in _all_gather(group, torch.tensor([len(data)], device="cpu"))]
    padded = torch.zeros(max(sizes), dtype=torch.uint8, device="cpu")
    padded[: len(data)] = data
    rows = _all_gather(group, padded)
    return [row[:size].numpy().tobytes() for row, size in zip(rows, sizes, strict=True)]


def _all_gather(group: ProcessGroup, tensor: torch.Tensor) -> list[torch.Tensor]:
    rows = [torch.empty_like(tensor) for _ in range(group.size())]
    group.allgather([rows], [tensor]).wait()
    return rows


def timeout_of(group: ProcessGroup) -> timedelta:
    for device in group._device_types:
        options = getattr(group._get_backend(device), "options", None)
        timeout: timedelta | None = getattr(options, "_timeout", None)
        if timeout is not None:
            return timeout
    return dist.default_pg_timeout
