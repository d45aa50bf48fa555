"""What is to be trained, and the sites that are to train it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from diloco._tools.forecast.simulated import Load

_CORE_FLOPS, _GPU_FLOPS, _PCIE_BYTES_PER_S = 60e9, 400e12, 10e9
_OPERATIONS_ON_GPU = 6  # for each one on a CPU, because the methods differ
_MEMBER_CORE_S = 1.8e-9  # for each parameter of a contribution


class MergeCost(NamedTuple):
    """The seconds that one sync of the model takes to merge."""

    core_s: float  # on one core, without contributions
    member_core_s: float  # for each contribution, which a GPU leaves to the cores
    gpu_s: float

    @classmethod
    def assumed(cls, loads: list[Load]) -> MergeCost:
        """Returns the cost on the hardware that docs/reference/forecast.md assumes."""
        parameters, work = sum(one[0] + one[1] for one in loads), sum(one[2] for one in loads)
        gpu_s = _OPERATIONS_ON_GPU * work / _GPU_FLOPS + 8 * parameters / _PCIE_BYTES_PER_S
        return cls(work / _CORE_FLOPS, _MEMBER_CORE_S * parameters, gpu_s)

    def seconds(self, learners: int, threads: int, *, on_gpu: bool = False) -> float:
        return learners * self.member_core_s / threads + (self.gpu_s if on_gpu else self.core_s / threads)


@dataclass(frozen=True)
class Workload:
    """A script as one site like this machine runs it."""

    loads: list[Load]
    merge: MergeCost
    step_s: float
    steps: int  # that the script makes alone
    settings: dict[str, str] = field(default_factory=dict)  # Only the given ones are here.
    learners: int = 1
    start_s: float = 0.0  # until its first step begins
    encode_s: float = 0.0  # These two are for the whole model, and 0 where a GPU does the work.
    adopt_s: float = 0.0
    memory: int = 0  # of the site's scripts without diloco's copies, or 0 if it is not known
    write_s_per_byte: float = 0.0
    in_bf16: bool = False
    reacts_late: bool = False
    orthogonal: bool = False

    @property
    def parameters(self) -> int:
        return sum(matrices + vectors for matrices, vectors, _ in self.loads)


@dataclass(frozen=True)
class Site:
    """The bandwidths are the nominal ones of its link, in bytes per second."""

    up: float
    down: float
    delay_s: float = 0.0  # one way, to the network between the sites
    speed: float = 1.0  # of its steps, relative to the workload's
    late_s: float = 0.0  # from the first site's launch to its own
    shards: int = 0
    merge_threads: int = 1  # of each shard
    merges_on_gpu: bool = False
