"""How the cores of the syncer's machine are divided between its shards and the ranks that train there."""

from __future__ import annotations

import os
import sys
from typing import NamedTuple

from diloco._base.errors import counted
from diloco._base.light import light
from diloco._launcher.options import MOST_MERGE_THREADS, LaunchOptions


class Cores(NamedTuple):
    of_shard: int
    of_rank: int
    warning: str = ""

    @property
    def variables_of_rank(self) -> dict[str, str]:
        return {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS") or str(self.of_rank)}


def threads_of_shard(options: LaunchOptions, cores: int, ranks: int, ranks_have_gpus: bool) -> int:
    """The shards get half of the cores if only they compute on the CPU, else a quarter, and all if they are alone."""
    part = 1 if not ranks else 2 if ranks_have_gpus and not options.torch_device else 4
    of_all = min(_left_by(ranks, cores), cores // part)
    return options.merge_threads or min(MOST_MERGE_THREADS, max(1, of_all // max(1, options.shards_of_host)))


def _left_by(ranks: int, cores: int) -> int:
    """Each rank keeps one core, or OMP_NUM_THREADS."""
    given = os.environ.get("OMP_NUM_THREADS", "")
    return cores - ranks * (int(given) if given.isdecimal() else 1)


def divide(options: LaunchOptions, ranks: int, ranks_have_gpus: bool, requested: int = 0) -> Cores:
    """A pod sees its whole node, so it keeps to the `requested` cores."""
    cores = min(light.usable_cores(), requested or sys.maxsize)
    free, shards = _left_by(ranks, cores), options.shards_of_host
    of_shard = threads_of_shard(options, cores, ranks, ranks_have_gpus)
    warning = ""
    if ranks and of_shard > 1 and of_shard * shards > free:
        warning = (
            f"--merge-threads {of_shard} for {counted(shards, 'shard')} will slow the training, since the "
            f"learners leave {max(0, free)} of this machine's {cores} cores."
        )
    return Cores(of_shard, max(1, (cores - of_shard * shards) // max(1, ranks)), warning)
