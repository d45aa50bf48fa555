"""Learner.recover(): a learner's own part of the snapshot that the run has just begun from; else donors; else what a
snapshot has; else fresh moments."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from diloco._errors import logger
from diloco._resume import wait_for_weights
from diloco.recovery.from_donor import Donations
from diloco.recovery.from_snapshot import choose, restore
from diloco.recovery.parcel import as_tensor, pack, unpack
from diloco.recovery.roll_call import RollCall
from diloco.recovery.state import Moments, Recovery

if TYPE_CHECKING:
    from diloco.learner import Learner


def recover(learner: Learner, snapshot: Path | None, patience_s: float) -> Recovery:
    for name, holder in [*learner._state.shared.items(), *learner._state.own.items()]:
        _check_travels(name, holder)
    _check_stages(learner)
    wait_for_weights(learner, patience_s)
    choice = choose(learner, snapshot) if snapshot else None
    if snapshot and choice and choice["first"]:
        if learner.rank == 0 and choice["others"]:
            learner._roll_call = RollCall(learner, choice["others"], snapshot, patience_s)
        return restore(learner, snapshot, choice)
    if not choice and learner._of_leader(lambda: _run_is_new(learner)):
        return Recovery("fresh", 0, ())
    moments: Moments = {}
    donors: list[str] = []
    for news in _on_all_ranks(learner, patience_s):
        learner._weights.copies.expect(news.get("masters", ()))
        moments |= learner._state.fitted(news.get("moments", {}))
        if (news.get("moments") or "schedule" in news) and news["learner"] not in donors:
            donors.append(news["learner"])
    learner._state.load_moments(moments)
    learner._c.join(0.0, learner._write_log)  # the versions that have come meanwhile
    if "schedule" in news:
        if news["schedule"]["step"] > 0 and (shortfall := learner._state.shortfall(moments)):
            learner._warn(shortfall)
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


def _check_stages(learner: Learner) -> None:
    if learner._island is None or not learner._state.foreign:
        return
    first, *others = learner._island.gather(learner._state.alike_in_all_stages())
    for rank, other in enumerate(others, 1):
        if other != first:
            raise ValueError(
                f"recover: expected all pipeline stages to have the same kind of optimizer and, if a scheduler is "
                f"shared, the same parameter groups; rank 0 has {first}, rank {rank} has {other}. Resume such a "
                "pipeline from its own checkpoint"
            )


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
