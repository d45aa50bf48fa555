"""close(finish=True): delivers the trained weights, then leaves the global weights in the model."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import TYPE_CHECKING

import torch
from torch._C._distributed_c10d import AllgatherOptions

from diloco.island import Island

if TYPE_CHECKING:
    from diloco.learner import Learner

_AGREE_S = 0.5  # the ranks have at least this long to agree, however long delivering took


def finish(learner: Learner, within_s: float) -> None:
    """The local weights stay while any of their updates is unmerged, so that a checkpoint loses nothing."""
    deadline, weights = time.monotonic() + within_s, learner._weights
    with weights.finishing():
        # A rank that returns here closes its connections, which ends the other ranks' wait for it.
        if not weights.may_use("the steps since the last contribution are not delivered"):
            return
        weights.trust()  # the adoptions that follow are not a swap
        merged = False
        try:
            if not learner._finish(within_s):
                return
            merged = learner.rank > 0 or (learner._ever_adopted() and learner._c.stats()["tokens_outstanding"] == 0)
            if learner._island is not None:
                merged = _on_all_ranks(learner._island, merged, max(_AGREE_S, deadline - time.monotonic()))
        finally:
            weights.finished(take_global=merged)


def _on_all_ranks(island: Island, holds: bool, within_s: float) -> bool:
    """False if a rank is gone or does not answer in time."""
    options = AllgatherOptions()
    options.timeout = timedelta(seconds=within_s)
    votes = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(island.ranks)]
    try:
        island.talk.allgather([votes], [torch.tensor([int(holds)], device="cpu")], options).wait(options.timeout)
    except RuntimeError:
        return False
    return all(int(vote) == 1 for vote in votes)
