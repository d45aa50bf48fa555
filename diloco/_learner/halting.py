"""Halts the ranks of an island in the middle of a long step, so that they can leave with the steps before it.

A rank that halts may keep another inside a collective, where no signal handler runs. So each halts only for a moment,
and they try again until all stand still at once.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

import torch

from diloco._model.island import Island

_HALT_S, _POLL_S = 0.6, 0.01


def halt_together(island: Island, step: int, devices: Iterable[torch.device], is_ready: Callable[[], bool]) -> bool:
    """Returns True on all ranks once all have halted after the same step, or else False after a moment."""
    store, rank, ranks = island.talk.get_group_store(), island.rank, island.ranks
    store.set(f"halting/{rank}", "1")
    if not store.check([f"halting/{other}" for other in range(ranks)]):  # The others train on to a common step.
        return False
    key, deadline = f"halted/{step}", time.monotonic() + _HALT_S
    if not (all(_becomes_idle(device, deadline) for device in devices) and is_ready()):
        return False
    # The value names the ranks that have halted. Once it has all of them, none takes its name back.
    everybody, seen = "1" * ranks, store.compare_set(key, "", "0" * ranks).decode()
    while seen != everybody:
        stays = time.monotonic() < deadline
        if not stays and seen[rank] == "0":
            return False
        seen = store.compare_set(key, seen, f"{seen[:rank]}{stays:d}{seen[rank + 1 :]}").decode()
        time.sleep(_POLL_S)
    return True


def _becomes_idle(device: torch.device, deadline: float) -> bool:
    """Returns False if the device still has work at the deadline, since that may wait for a rank that has halted."""
    if device.type != getattr(torch.accelerator.current_accelerator(), "type", None):
        return True
    event = torch.accelerator.current_stream(device).record_event()
    while not event.query() and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return bool(event.query())
