"""One rank of a job of island_ranks.py. Its argument is the order, as JSON."""

from __future__ import annotations

import ctypes
import json
import logging
import os
import signal
import sys
import traceback
from datetime import timedelta
from typing import Any

import inner_scale  # noqa: F401
import island_checkpoints  # noqa: F401  # its programs
import island_leaving  # noqa: F401
import island_optimizers  # noqa: F401
import island_preset  # noqa: F401
import island_programs  # noqa: F401
import island_recovery  # noqa: F401
import island_rejoin  # noqa: F401
import island_rows  # noqa: F401
import island_split  # noqa: F401
import island_stages  # noqa: F401
import torch
import torch.distributed as dist
from island_task import PROGRAMS, Here, SayWarnings, say
from scheduling import keep_gloo_from_spinning

from diloco._lab.testing.fork_parent import end_quickly


def run(name: str, arguments: dict[str, Any]) -> None:
    logging.getLogger("diloco").addHandler(SayWarnings(logging.WARNING))
    try:
        PROGRAMS[name](**arguments)
    except BaseException as error:
        say("error", type=type(error).__name__, text=str(error)[:1500], trace=traceback.format_exc()[-1500:])
        raise SystemExit(1) from None


def main() -> None:
    order = json.loads(sys.argv[1])
    for stream in (1, 2):
        os.dup2(os.open(f"/proc/{order['output']}/fd/{stream}", os.O_WRONLY), stream)
    torch.set_num_threads(1)
    Here.job, Here.rank, Here.ranks = order["job"], order["rank"], order["ranks"]
    arguments = order["arguments"]
    timeout_s = arguments.pop("timeout_s", 60.0)
    Here.store = dist.TCPStore("127.0.0.1", order["port"], is_master=False)
    if order["ranks"] > 1:
        keep_gloo_from_spinning()
        dist.init_process_group(
            "gloo",
            store=dist.PrefixStore("ranks", Here.store),
            rank=order["rank"],
            world_size=order["ranks"],
            timeout=timedelta(seconds=timeout_s),
        )
    status = 0
    try:
        run(order["program"], arguments)
        if dist.is_initialized():
            dist.destroy_process_group()
    except SystemExit as left:
        status = int(left.code or 0)
    end_quickly(status)


def under_torchrun(order: dict[str, Any]) -> None:
    """One rank that torchrun started, and may start again."""
    ctypes.CDLL(None).prctl(1, int(signal.SIGKILL))
    Here.job, Here.rank, Here.ranks = order["job"], int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    say("forked", pid=os.getpid())
    Here.store = dist.TCPStore("127.0.0.1", order["port"], is_master=False)
    dist.init_process_group("gloo")
    run(order["program"], order["arguments"])
    dist.destroy_process_group()


if __name__ == "__main__":
    under_torchrun(json.loads(sys.argv[1]))
