"""Learner.recover(): the state that this learner left off with, at a stop or in the snapshot that the run has just
begun from; else donors; else a framework's checkpoint; else older stored state, its own or another learner's; else
fresh moments. If all donors are at other sites, older stored moments come before theirs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from diloco._learner.context import LearnerContext
from diloco.config import launched
from diloco.recovery.from_donor import Donations, all_are_far
from diloco.recovery.from_files import Files
from diloco.recovery.load import Replay, wait_for_weights
from diloco.recovery.parcel import as_tensor, pack, unpack
from diloco.recovery.parting import PartingState
from diloco.recovery.state import Moments, Recovery


class Recovered(NamedTuple):
    result: Recovery
    replay: Replay | None
    at_close: ExitStack
    parting: PartingState | None


def recover(learner: LearnerContext, snapshot: Path | None, patience_s: float) -> Recovered:
    _check_stages(learner)
    wait_for_weights(learner, patience_s)
    files = Files(learner, snapshot, patience_s)
    result, replay = files.restore_current() or (_from_others(learner, files, patience_s), None)
    return Recovered(result, replay, files.at_close, files.parting)


def _from_others(learner: LearnerContext, files: Files, patience_s: float) -> Recovery:
    resumed_at = learner.state.resumed_at
    resumed = Recovery("snapshot", resumed_at, (learner.learner_id,)) if resumed_at else None
    if not files.has_snapshot and learner.of_leader(lambda: _run_is_new(learner)):
        return resumed or Recovery("fresh", 0, ())
    learner.state.restored = files.parting.recent.restore() if files.parting else set()
    moments: Moments = {}
    donors: list[str] = []
    spares_the_link = files.has_older and not resumed and learner.of_leader(lambda: all_are_far(learner, patience_s))
    older = files.restore_older() if spares_the_link else None
    for news in _on_all_ranks(learner, patience_s, with_moments=not older):
        learner.weights.copies.expect(news.get("masters", ()))
        moments |= learner.state.fitted(news.get("moments", {}))
        if (news.get("moments") or "schedule" in news) and news["learner"] not in donors:
            donors.append(news["learner"])
    learner.state.load_moments(moments)
    learner.join(0.0)  # the versions that have come meanwhile
    if "schedule" in news:
        if news["schedule"]["step"] > 0 and not older and (shortfall := learner.state.shortfall(moments)):
            learner.warn("state-not-restored", shortfall)
        learner.state.load_schedule(news["schedule"])
        if not older:
            files.restore_own()
        return Recovery("donor", news["schedule"]["step"], (*(older[0].learners if older else ()), *donors))
    if resumed:
        return resumed
    if older := older or files.restore_older():
        restored, where = older
        learner.warn(
            "no-donor",
            f"no donor ({news['trouble']}): the optimizer state and schedule are those of '{restored.learners[0]}' at "
            f"step {restored.step} in {where}, and may be outdated",
        )
        return restored
    learner.warn(
        "no-donor",
        f"no donor ({news['trouble']}): the optimizer state of {len(learner.parameters) - len(moments)} of "
        f"{len(learner.parameters)} parameters starts fresh, as does a schedule that counts steps"
        + ("" if launched() else ". If this run has a snapshot, pass it as snapshot="),
    )
    return Recovery("fresh", 0, tuple(donors))


def check_travels(name: str, holder: Any) -> None:
    """Now, and not when somebody needs it."""
    if not (hasattr(holder, "state_dict") and hasattr(holder, "load_state_dict")):
        raise TypeError(f"recover: expected state_dict() and load_state_dict() of '{name}', a {type(holder).__name__}")
    try:
        pack(holder.state_dict())
    except TypeError as error:
        raise TypeError(f"recover: the state_dict() of '{name}' cannot travel: {error}") from None


def _check_stages(learner: LearnerContext) -> None:
    if learner.island is None or not learner.state.foreign:
        return
    first, *others = learner.island.gather(learner.state.alike_in_all_stages())
    for rank, other in enumerate(others, 1):
        if other != first:
            raise ValueError(
                f"recover: expected all pipeline stages to have the same kind of optimizer and, if a scheduler is "
                f"shared, the same parameter groups; rank 0 has {first}, rank {rank} has {other}. Resume such a "
                "pipeline from its own checkpoint"
            )


def _run_is_new(learner: LearnerContext) -> bool:
    return learner.has_global_weights() and not any(n for _, n in learner.native.stats()["versions"])


def _on_all_ranks(learner: LearnerContext, patience_s: float, *, with_moments: bool) -> Iterator[dict[str, Any]]:
    """What Donations gives to rank 0: replicas must have the same moments to the bit."""
    island = learner.island
    if island is None or island.rank == 0:
        for news in Donations(learner, patience_s, with_moments=with_moments):
            if island is not None:
                island.broadcast(as_tensor(pack(news)))
            yield news
        return
    while True:
        yield (news := unpack(island.broadcast(None).numpy().tobytes()))
        if "moments" not in news:
            return
