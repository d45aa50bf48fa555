"""Loads the state that an earlier incarnation of a learner has saved with save.py.

The new incarnation gets the global weights from the syncer. The unmerged work of the earlier one is added to them only
if none of it can have been merged or be on its way. Otherwise it is dropped, so that nothing counts twice.
docs/reference/faults.md says what is exact.

In an island, rank 0 decides and all ranks load together.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from diloco._base.config import launched
from diloco._base.errors import logger, name_list
from diloco._base.run_state import RunState
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.goodput import Activity
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.transfers import FirstWeights
from diloco._learner.recovery.save import check
from diloco._model.dist.parallelism import part_of
from diloco._model.dtensor import local

_SETTLE_S = 3.0  # the wait for the earlier incarnation's last contributions to be merged
_ARRIVE_S = 30.0  # without progress, for the weights of a syncer that answers
_POLL_S, _LONGEST_POLL_S = 0.005, 0.05


class Replay(NamedTuple):
    """Steps of an earlier incarnation that count again in this one."""

    account: dict[str, Any]  # the saved counters, from which the totals continue
    steps: list[int]  # their token counts


def load(learner: LearnerContext, state: dict[str, Any]) -> Replay:
    session, replica = learner.session, learner.replica
    check(session, replica, state)
    if "weights" in state:
        _await_weights(learner)
    stats = session.ranks.of_leader(session.native.stats)
    # Each rank keeps its own tensors, and takes everything else from rank 0.
    own = ("anchors", "weights", "collective")
    state = state | session.ranks.of_leader(lambda: {k: v for k, v in state.items() if k not in own})
    if "weights" not in state:
        return Replay(state, [])
    if session.ranks.of_leader(session.has_global_weights):
        return Replay(state, _restore_unmerged(learner, state))
    _restore_masters(replica, state)
    if state["steps"] > 0:  # accelerate loads a new optimizer's own state into it, which has no work to lose
        session.warn(
            "work-dropped",
            f"loaded without a syncer ({stats['state']}): work that was not merged when the state was saved cannot "
            "be put on top of global weights now; training continues from the model's weights",
        )
    return Replay(state, [])


def _await_weights(learner: LearnerContext) -> None:
    """Waits for the weights of a syncer that answers. The constructor may have returned before they came."""
    session = learner.session
    if session.ranks.of_leader(lambda: not session.has_global_weights() and _syncer_answers(session)):
        wait_for_weights(learner, _ARRIVE_S)


def _syncer_answers(session: Session) -> bool:
    try:
        return not session.closed and bool(session.run_state(_SETTLE_S))
    except ConnectionError:
        return False


def wait_for_weights(learner: LearnerContext, patience_s: float) -> None:
    """Adopts the run's weights for as long as they keep coming. All ranks call it together.

    A launched learner waits until it has all of them, since its launcher ends it if the run is lost.
    """
    session, pause_s = learner.session, _POLL_S
    weights = FirstWeights(session, patience_s)

    def waits() -> bool:
        return not session.has_global_weights() and (
            weights.are_coming() or (launched() and not session.ever_adopted())
        )

    if not session.ranks.of_leader(waits):
        return
    with session.doing(Activity.DOWNLOADING):
        while session.ranks.of_leader(waits):
            time.sleep(pause_s := min(1.1 * pause_s, _LONGEST_POLL_S))
            learner.join(0.0)
            session.write_log()
    if session.ranks.of_leader(session.ever_adopted):
        learner.replica.anchors.fill_uninitialised()
    elif session.ranks.rank == 0 and session.native.stats()["adoptions"]:
        text = "only some of the global weights have arrived, so the model keeps its own values until the others do"
        session.warn("no-global-weights", text)


@torch.no_grad()
def _restore_masters(replica: Replica, state: dict[str, Any]) -> None:
    """Sets float32 master weights from the 16-bit model, with the saved values wherever those round to it."""
    for parameter in replica.parameters:
        if parameter.working is not None:
            saved, model = part_of(state["weights"][parameter.name], parameter), local(parameter.working).cpu()
            near = (saved - model).abs() <= torch.finfo(model.dtype).eps * saved.abs()
            parameter.real.copy_(torch.where(near, saved, model))


def steps_again(state: dict[str, Any], stats: dict[str, Any], *, is_lockstep: bool) -> list[int]:
    """Returns the token counts of the steps whose unmerged work has been restored."""
    window = [int(tokens) for tokens in state["window"]]
    if not is_lockstep:
        return window
    steps = max(0, int(state["clock"]) - int(stats["clock"]))  # In lockstep, the replay must end at the saved clock.
    return ([0] * steps + window)[-steps:] if steps else []


def _restore_unmerged(learner: LearnerContext, state: dict[str, Any]) -> list[int]:
    """Puts unmerged work back. Returns the token counts of the steps that count again."""
    session, replica = learner.session, learner.replica
    known, is_lockstep, certain = _settle(learner, state)
    stats = session.ranks.of_leader(session.native.stats)
    merged, processed = known or (0, 0)
    session.progress.before.merged = merged - stats["tokens_merged"]
    session.progress.before.processed = processed - stats["tokens"] * len(stats["versions"])
    if _is_another_run(state, stats, known):
        if not _starts_from(session, replica, state):
            _roll_back(session, replica, state, stats)
        return []
    nothing_merged = known is not None and known[0] == state["merged"]
    dropped = _put_back(session, replica, state, certain=certain, nothing_merged=nothing_merged)
    again = steps_again(state, stats, is_lockstep=is_lockstep)
    if dropped:
        session.warn(
            "work-dropped",
            f"resumed: the checkpoint's unmerged updates are dropped for {len(dropped)} of "
            f"{len(replica.parameters) + len(replica.state.foreign)} tensors "
            f"({name_list(dropped)}): they have been merged since, or may be",
        )
        return [0] * len(again) if is_lockstep else []
    logger.log(
        logging.INFO if again else logging.DEBUG,  # accelerate loads a new optimizer's own state into it
        "[%s] resumed: the checkpoint's unmerged updates of %d steps (%d tokens) were applied on top of the global "
        "weights",
        session.learner_id,
        len(again),
        sum(again),
    )
    return again


def _settle(learner: LearnerContext, state: dict[str, Any]) -> tuple[tuple[int, int] | None, bool, bool]:
    """Returns the learner's account, whether the run is in lockstep, and whether certainly nothing is under way.

    That holds if the last incarnation sent nothing, or if the syncer has no contribution and all its versions are here.
    """
    session, deadline = learner.session, time.monotonic() + _SETTLE_S
    run: RunState | None = None

    def behind(run: RunState) -> bool:
        # A run that has grown has fragments that a learner may not have.
        pairs = zip(session.native.stats()["versions"], run.versions.values(), strict=False)
        return any(tuple(have) < newest for have, newest in pairs)

    def is_certain() -> bool | None:
        """Returns None if that is not known yet."""
        nonlocal run
        if not run or not behind(run):
            try:
                run = session.run_state(_SETTLE_S, in_detail=True)
            except ConnectionError:
                return False
            if _sent_nothing_since(run, _account(run, session, state), state):
                return True
        if not (behind(run) or any(shard.in_flight for shard in run.shards)):
            return True
        return False if time.monotonic() >= deadline else None

    while (certain := session.ranks.of_leader(is_certain)) is None:
        learner.join(_POLL_S)
        time.sleep(_POLL_S)
    return session.ranks.of_leader(lambda: (_account(run, session, state), bool(run and run.first.lockstep), certain))


def _sent_nothing_since(run: RunState, known: tuple[int, int] | None, state: dict[str, Any]) -> bool:
    """Returns whether nothing was sent after the save. A staged copy may be sent even without another step."""
    on_demand = not run.first.lockstep or run.details.overlap_steps > 0
    if state["under_way"] or (on_demand and not state["closed"]):
        return False
    return known is not None and known[1] == state["processed"]


def _account(run: RunState | None, session: Session, state: dict[str, Any]) -> tuple[int, int] | None:
    """Returns the merged and processed tokens of this learner's id, or None if the state or the run has no such id."""
    if not (run and session.learner_id == state["learner_id"] and session.learner_id in run.learners):
        return None
    ledger = run.ledger_of(session.learner_id)
    return ledger.merged, ledger.processed


def _is_another_run(state: dict[str, Any], stats: dict[str, Any], known: tuple[int, int] | None) -> bool:
    """Returns whether the syncer's weights do not follow the saved ones, as it has begun anew or gone back."""
    saved, now = state["versions"], stats["versions"]
    if len(saved) != len(now) or any(a[0] != b[0] or a[1] > b[1] for a, b in zip(saved, now, strict=True)):
        return True
    return known is not None and known[0] < state["merged"]


def _starts_from(session: Session, replica: Replica, state: dict[str, Any]) -> bool:
    """Returns whether the syncer has the saved weights, as when a whole run starts again with this learner."""
    here = all(
        torch.equal(replica.anchors.of(index).to(parameter.real), parameter.real)
        and torch.equal(part_of(state["weights"][parameter.name], parameter).to(parameter.real), parameter.real)
        for index, parameter in enumerate(replica.parameters)
    )
    return all(session.ranks.gather(here))


def _both_versions(state: dict[str, Any], stats: dict[str, Any]) -> str:
    def newest(versions: Sequence[Any]) -> str:
        return "none" if not versions else "epoch {}, version {}".format(*max(tuple(v) for v in versions))

    return (
        f"the state was saved at {newest(state['versions'])} and the syncer is at {newest(stats['versions'])}: the "
        "syncer has restarted since, or went back to older weights"
    )


@torch.no_grad()
def _roll_back(session: Session, replica: Replica, state: dict[str, Any], stats: dict[str, Any]) -> None:
    """Sets the model to the syncer's weights."""
    anchors = [replica.anchors.of(index) for index in range(len(replica.parameters))]
    untouched = all(
        torch.equal(anchor.to(parameter.real), parameter.real)
        for anchor, parameter in zip(anchors, replica.parameters, strict=True)
    )
    if not all(session.ranks.gather(untouched)) and stats["steps"] == 0:
        raise ValueError(
            f"{_both_versions(state, stats)}. The model was loaded after this learner had joined, so its weights "
            "would count as work on weights they do not belong to; load the model first, then wrap the optimizer "
            "(or make the Learner), then load its state"
        )
    for anchor, parameter in zip(anchors, replica.parameters, strict=True):
        parameter.real.copy_(anchor)
    if launched() and session.progress.trained_before:
        return  # A continued launch always has a new syncer, and the run trains the lost work again.
    session.warn(
        "work-dropped",
        f"{_both_versions(state, stats)}; this learner starts from the syncer's weights, and the checkpoint's unmerged "
        "updates are dropped",
    )


@torch.no_grad()
def _put_back(
    session: Session, replica: Replica, state: dict[str, Any], *, certain: bool, nothing_merged: bool
) -> list[str]:
    """Sets the model to the global weights plus what was not merged. Returns the tensors whose work is dropped."""
    now = [replica.anchors.of(index) for index in range(len(replica.parameters))]
    anchors = [
        part_of(state["anchors"][parameter.name], parameter).to(torch.float32) for parameter in replica.parameters
    ]
    weights = [part_of(state["weights"][parameter.name], parameter) for parameter in replica.parameters]
    names = [parameter.name for parameter in replica.parameters]
    moved = session.ranks.union([n for n, a, b in zip(names, now, anchors, strict=True) if not torch.equal(a, b)])
    worked = {n for n, a, b in zip(names, anchors, weights, strict=True) if not torch.equal(a.to(b), b)}
    dropped = []
    own = replica.anchors.local_parameters()  # These are never merged.
    for index, parameter in enumerate(replica.parameters):
        if index in own or (certain and parameter.name not in moved):
            value = weights[index]  # to the bit
        elif certain and nothing_merged:
            value = parameter.rounded(now[index]) + (weights[index] - parameter.rounded(anchors[index]))
        else:
            value = now[index]
            if parameter.name in worked:
                dropped.append(parameter.name)
        parameter.real.copy_(value)
    return list(session.ranks.union(dropped))
