"""Learner.recover(): a learner's own part of the snapshot that the run has just begun from; else donors; else what a
snapshot has; else fresh moments."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diloco._errors import logger
from diloco.recovery.from_donor import Donations
from diloco.recovery.from_snapshot import choose, restore
from diloco.recovery.parcel import as_tensor, pack, unpack
from diloco.recovery.state import Moments, Recovery

if TYPE_CHECKING:
    from diloco.learner import Learner

_LOOK_AGAIN_S = 0.05


def recover(learner: Learner, snapshot: Path | None, patience_s: float) -> Recovery:
    for name, holder in [*learner._state.shared.items(), *learner._state.own.items()]:
        _check_travels(name, holder)
    _wait_for_weights(learner, patience_s)
    choice = choose(learner, snapshot) if snapshot else None
    if snapshot and choice and choice["first"]:
        return restore(learner, snapshot, choice)
    if not choice and learner._of_leader(lambda: _run_is_new(learner)):
        return Recovery("fresh", 0, ())
    moments: Moments = {}
    donors: list[str] = []
    for news in _on_all_ranks(learner, patience_s):
        moments |= learner._state.fitted(news.get("moments", {}))
        if (news.get("moments") or "schedule" in news) and news["learner"] not in donors:
            donors.append(news["learner"])
    learner._state.load_moments(moments)
    learner._c.join(0.0, learner._write_log)  # the versions that have come meanwhile
    if "schedule" in news:
        learner._state.load_schedule(news["schedule"])
        return Recovery("donor", news["schedule"]["step"], tuple(donors))
    if snapshot and choice:
        restored = restore(learner, snapshot, choice)
        logger.warning(
            "[%s] no donor (%s): moments and schedule are those of '%s' at step %d in snapshot '%s', whatever the run "
            "has done since",
            learner.learner_id,
            news["trouble"],
            choice["whose"],
            restored.step,
            snapshot,
        )
        return restored
    logger.warning(
        "[%s] no donor (%s): training begins with fresh moments for %d of %d parameters, and its schedule at step 0. "
        "If there is a snapshot of this run, give it as snapshot=",
        learner.learner_id,
        news["trouble"],
        len(learner._parameters) - len(moments),
        len(learner._parameters),
    )
    return Recovery("fresh", 0, tuple(donors))


def _check_travels(name: str, holder: Any) -> None:
    """Now, and not when somebody needs it."""
    if not (hasattr(holder, "state_dict") and hasattr(holder, "load_state_dict")):
        raise TypeError(f"recover: expected state_dict() and load_state_dict() of '{name}', a {type(holder).__name__}")
    try:
        pack(holder.state_dict())
    except TypeError as error:
        raise TypeError(f"recover: the state_dict() of '{name}' cannot travel: {error}") from None


def _wait_for_weights(learner: Learner, patience_s: float) -> None:
    """The constructor does not wait for a syncer that is still starting, nor long for large weights."""
    deadline = time.monotonic() + patience_s
    while not learner._of_leader(lambda: learner._has_global_weights() or time.monotonic() >= deadline):
        time.sleep(_LOOK_AGAIN_S)
        if learner._c.join(0.0, learner._write_log):
            learner._fill()


def _run_is_new(learner: Learner) -> bool:
    return learner._has_global_weights() and not any(n for _, n in learner._c.stats()["versions"])


def _on_all_ranks(learner: Learner, patience_s: float) -> Iterator[dict[str, Any]]:
    """What Donations gives to rank 0: replicas must have the same moments to the bit."""
    island = learner._island
    if island is None or island.rank == 0:
        for news in _donations(learner, patience_s):
            if island is not None:
                island.broadcast(as_tensor(pack(news)))
            yield news
        return
    while True:
        yield (news := unpack(island.broadcast(None).numpy().tobytes()))
        if "moments" not in news:
            return


def _donations(learner: Learner, patience_s: float) -> Iterator[dict[str, Any]]:
    if learner._c.stats()["state"] == "connecting":
        return iter([{"trouble": f"no syncer at {learner._syncer}"}])
    return iter(Donations(learner, patience_s))
