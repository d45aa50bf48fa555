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


def divide(options: LaunchOptions, ranks: int, ranks_have_gpus: bool, requested: int = 0) -> Cores:
    """Divides the cores. The shards get half of the cores if only they compute on the CPU, else a quarter, and all if
    they are alone. Each rank keeps one core, or OMP_NUM_THREADS. A pod sees its whole node, so it keeps to the
    `requested` cores."""
    cores, given = min(light.usable_cores(), requested or sys.maxsize), os.environ.get("OMP_NUM_THREADS", "")
    free = cores - ranks * (int(given) if given.isdecimal() else 1)
    shards = options.shards_of_host
    part = 1 if not ranks else 2 if ranks_have_gpus and not options.torch_device else 4
    of_shard = options.merge_threads or min(MOST_MERGE_THREADS, max(1, min(free, cores // part) // max(1, shards)))
    warning = ""
    if ranks and of_shard > 1 and of_shard * shards > free:
        warning = (
            f"--merge-threads {of_shard} for {counted(shards, 'shard')} will slow the training, since the "
            f"learners leave {max(0, free)} of this machine's {cores} cores."
        )
    return Cores(of_shard, max(1, (cores - of_shard * shards) // max(1, ranks)), warning)
