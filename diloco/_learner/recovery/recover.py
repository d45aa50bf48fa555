"""Implements Learner.recover(): it lists the sources of state, lets plan_restore() choose, and loads its choice."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from diloco._base.config import launched
from diloco._base.launch import this_launch
from diloco._base.patience import RECOVERY_S
from diloco._base.run_state import RunState
from diloco._checkpoint.run_directory import RunDirectory, of_this_learner
from diloco._checkpoint.snapshot import read_index, verify
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.goodput import Activity
from diloco._learner.parts.session import ANSWER_S, Session
from diloco._learner.parts.trained import counted_steps
from diloco._learner.recovery import candidates
from diloco._learner.recovery.checkpointer import Checkpointer
from diloco._learner.recovery.contents import contents_of
from diloco._learner.recovery.from_donor import Donated, all_are_far, load_from_donors
from diloco._learner.recovery.load import Replay, wait_for_weights
from diloco._learner.recovery.plan import (
    Live,
    RestorePlan,
    Situation,
    StoredLearner,
    last_known_step,
    need_of,
    plan_restore,
)
from diloco._learner.recovery.roll_call import RollCall
from diloco._learner.recovery.stored import StateLoader, UnusableError, place_of
from diloco._learner.recovery.unmerged import restore_unmerged
from diloco._model.host_memory import trim_heap
from diloco._model.state.schedules import advance, scheduler_steps
from diloco._model.state.serialise import pack
from diloco._model.state.state import Recovery, State


class Recovered(NamedTuple):
    """What recover() hands back to the learner's runtime."""

    result: Recovery
    # the steps of unmerged work that a snapshot has restored
    replay: Replay | None
    # what must end when the learner closes
    at_close: ExitStack
    checkpointer: Checkpointer | None
    warning: str  # what the state lacks for want of a donor, or ""


class _Survey(NamedTuple):
    """Holds what rank 0 has found on the disk and in the syncer's state."""

    stored: list[StoredLearner]
    fault: str = ""  # why the learner cannot start, or ""
    trained: int = 0  # the tokens of this learner's earlier incarnations
    written_off: int = 0  # how many of those the run has lost
    is_lockstep: bool = False
    sync_every: int | None = None
    momentum_cleared: bool = False


def recover(learner: LearnerContext, named: Path | None, given_s: float | None) -> Recovered:
    """Restores the learner's state. All ranks call it together. `named` is the script's `snapshot=`."""
    session, ranks, state = learner.session, learner.session.ranks, learner.replica.state
    _check_stages(session, state)
    patience_s = given_s or RECOVERY_S
    wait_for_weights(learner, patience_s)
    run = of_this_learner()
    survey = _Survey(*ranks.of_leader(lambda: _survey(session, run, named, patience_s)))
    if survey.fault:
        raise ValueError(survey.fault)
    stored = [StoredLearner(*one) for one in survey.stored]
    situation = Situation(
        session.learner_id,
        stored,
        run_is_new=ranks.of_leader(session.run_is_new),
        resumed_at=0 if state.counts_all_learners else state.resumed_at,
        loaded_at=state.loaded_at,
        donors_are_far=bool(stored) and ranks.of_leader(lambda: all_are_far(session, patience_s)),
    )
    plan, donated, stored_offset = _load(learner, situation, given_s, run)
    if plan.optimizer is Live.SCRIPT and not situation.run_is_new and any(map(situation.is_before_load, stored)):
        state.resumed_at = state.resumed_at or state.loaded_at
    source, replay, at_close = plan.optimizer, None, ExitStack()
    if isinstance(source, StoredLearner) and source.is_snapshot and source.is_current:
        # A run that has cleared its outer momentum continues at a lower learning rate. The unmerged work was made at
        # the old learning rate, so it is dropped too.
        keeps_work = not survey.momentum_cleared
        replay = restore_unmerged(
            session,
            learner.replica,
            contents_of(source),
            survey.written_off,
            keeps_work=keeps_work,
            is_lockstep=survey.is_lockstep,
        )
        index = read_index(folder := Path(source.path))
        if ranks.rank == 0 and (others := sorted({*index["learners"], *index["missing"]} - {source.learner})):
            at_close.callback(RollCall(session, others, folder, patience_s).close)
    checkpointer = Checkpointer(session, learner.replica, run, survey.trained, survey.sync_every) if run else None
    # The run has gone on while the state was loaded, so the step counts are fetched only now. A state that is older
    # than those counts has its step and its schedulers advanced to them.
    counted, fresh_step = ranks.of_leader(lambda: counted_steps(session)), 0
    known = last_known_step(situation) if plan.schedule is Live.SCRIPT else None
    if counted is not None and known and known.step_offset is not None:
        fresh_step = max(0, counted.get(known.learner, 0) + known.step_offset)
        advance(state.shared, known.scheduler_steps, known.step, fresh_step)
    result = _origin(session, state, plan, donated, fresh_step)
    if counted is not None:
        # A snapshot that the script has named is not advanced, because its `own` objects belong to its step.
        old = plan.schedule
        if isinstance(old, StoredLearner) and not (old.is_current or old.is_named or stored_offset is None):
            step = max(result.step, counted.get(old.learner, 0) + stored_offset)
            advance(state.shared, scheduler_steps(state.shared), result.step, step)
            result = result._replace(step=step)
        replayed = len(replay.steps) if replay else 0
        state.step_offset = result.step - replayed - counted.get(session.learner_id, 0)
    return Recovered(result, replay, at_close, checkpointer, _warning(state, plan, donated, fresh_step))


def _load(
    learner: LearnerContext, situation: Situation, patience_s: float | None, run: RunDirectory | None
) -> tuple[RestorePlan, Donated, int | None]:
    """Loads the best sources, and plans again without each one that fails.

    Returns the plan that has worked, what donors have given, and the `step_offset` of a stored schedule.
    """
    session, state = learner.session, learner.replica.state
    adopt = partial(learner.join, 0.0)
    loader = StateLoader(state, session.ranks, session.warn, adopt)
    donated, schedule = Donated(), {}
    while True:
        plan = plan_restore(situation)
        try:
            if isinstance(plan.optimizer, StoredLearner):
                schedule = loader.load_optimizer(plan.optimizer)
        except UnusableError as error:
            if error.source.is_named:
                raise
            candidates.warn_of_unusable(session.warn, error)
            situation = situation._replace(stored=[one for one in situation.stored if not error.rules_out(one)])
            continue
        if isinstance(plan.schedule, StoredLearner):
            loader.load_schedule(plan.schedule, schedule)
        elif plan.schedule is Live.DONORS:
            with session.doing(Activity.DOWNLOADING):
                donated = load_from_donors(session, state, patience_s, adopt, need_of(plan, situation))
            trim_heap()
            adopt()
            if donated.step is None:
                situation = situation._replace(may_have_donors=False)
                continue
        of_owners = (
            session.ranks.of_leader(lambda: candidates.of_owners(run)) if run and this_launch().handovers else []
        )
        inherited = {name for name in state.own if of_owners and name.startswith(candidates.KEPT)}
        loader.load_own(plan.own, [name for name in state.own if name not in inherited])
        if of_owners and not situation.begins_run:
            loader.load_own([StoredLearner(*one) for one in of_owners], inherited)
        return plan, donated, schedule.get("step_offset")


def _origin(session: Session, state: State, plan: RestorePlan, donated: Donated, fresh_step: int) -> Recovery:
    """Says where the state has come from."""
    source = plan.optimizer
    if donated.step is not None:
        return Recovery(
            "donor", donated.step, ((source.learner,) if isinstance(source, StoredLearner) else ()) + donated.donors
        )
    if isinstance(source, StoredLearner):
        return Recovery("snapshot", source.step, (source.learner,))
    if state.resumed_at:
        return Recovery("snapshot", max(state.resumed_at, fresh_step), (session.learner_id,))
    return Recovery("fresh", fresh_step, donated.donors)


def _warning(state: State, plan: RestorePlan, donated: Donated, fresh_step: int) -> str:
    """Says what the state lacks because no donor has given it, or returns ""."""
    source = plan.optimizer
    if donated.step is not None or (isinstance(source, StoredLearner) and source.is_current):
        return ""
    if isinstance(source, StoredLearner):
        return (
            f"no donor ({donated.trouble}): the optimizer state is that of '{source.learner}' at "
            f"step {source.step} in {place_of(source)}, and may be outdated"
        )
    if 0 < state.resumed_at < fresh_step:
        return (
            f"no donor ({donated.trouble}): the optimizer state is that of the script's checkpoint at step "
            f"{state.resumed_at}, and training goes on at step {fresh_step}"
        )
    if state.resumed_at or not donated.trouble:
        return ""
    return (
        f"no donor ({donated.trouble}): the optimizer state of {len(state.parameters) - donated.parameters} of "
        f"{len(state.parameters)} parameters starts fresh"
        + (f" at step {fresh_step}" if fresh_step else "")
        + ("" if fresh_step or state.donors_will_step else ", as does a schedule that counts steps")
        + ("" if launched() else ". If this run has a snapshot, pass it as snapshot=")
    )


def _survey(session: Session, run: RunDirectory | None, named: Path | None, patience_s: float) -> _Survey:
    """Lists the stored states, and asks the syncer once for all that is needed to choose among them."""
    name, state = session.learner_id, None
    if run or named:
        with suppress(ConnectionError, ValueError):
            # The answer may wait behind the weights of other learners.
            timeout_s = max(patience_s, ANSWER_S) if session.has_global_weights() else ANSWER_S
            state = session.run_state(timeout_s, in_detail=True)
    trained = state.totals_of(name).tokens if state else None  # This incarnation has made no step yet.
    stored = candidates.in_checkpoints(run, name, trained, session.warn) if run else []
    if any(one.is_current for one in stored):
        named = None  # A job script may still name a snapshot that was deleted long ago.
    try:
        stored += _find_snapshots(session, run, named, state)
    except ValueError as error:
        return _Survey([], str(error))
    stored = candidates.with_versions(stored)
    if state is None:
        return _Survey(stored)
    totals = state.totals_of(name)
    return _Survey(
        stored,
        trained=totals.tokens,
        written_off=totals.tokens - totals.counted_tokens,
        is_lockstep=state.first.lockstep,
        sync_every=state.first.sync_every,
        momentum_cleared=state.details.momentum_cleared,
    )


def _find_snapshots(
    session: Session, run: RunDirectory | None, named: Path | None, state: RunState | None
) -> list[StoredLearner]:
    """Lists the learner's states in snapshots. Raises ValueError if the one that the script names cannot be used."""
    folders, is_named = candidates.snapshot_folders(run, named, session.warn)
    if not folders:
        return []
    try:
        if not session.has_global_weights():
            raise ValueError(
                f"snapshot '{folders[0]}' needs the run's weights, and they have not arrived; start the syncer at "
                f"{session.syncer} with --from-snapshot, or raise patience_s"
            )
        if state is None:
            raise ValueError(f"snapshot '{folders[0]}' needs an answer from {session.syncer}, and none came; try again")
    except ValueError as error:
        if is_named:
            raise
        candidates.warn_of_unusable(session.warn, error)
        return []
    stored = [one._replace(is_named=is_named) for one in candidates.in_snapshots(folders, session.learner_id, state)]
    if is_named:
        candidates.check_named(folders[0], session.syncer, state, session.native.stats()["versions"], session.warn)
        for one in stored:
            verify(folders[0], one.learner)
    return stored


def check_serialisable(name: str, holder: Any) -> None:
    """Raises TypeError unless the object's state can be serialised, so that this shows before anybody needs it."""
    if not (hasattr(holder, "state_dict") and hasattr(holder, "load_state_dict")):
        raise TypeError(f"recover: expected state_dict() and load_state_dict() of '{name}', a {type(holder).__name__}")
    try:
        pack(holder.state_dict())
    except TypeError as error:
        raise TypeError(f"recover: the state_dict() of '{name}' cannot travel: {error}") from None


def _check_stages(session: Session, state: State) -> None:
    """Raises ValueError unless all stages of a pipeline can take their state from one donor."""
    if session.ranks.island is None or not state.foreign:
        return
    first, *others = session.ranks.island.gather(state.alike_in_all_stages())
    for rank, other in enumerate(others, 1):
        if other != first:
            raise ValueError(
                f"recover: expected all pipeline stages to have the same kind of optimizer and, if a scheduler is "
                f"shared, the same parameter groups; rank 0 has {first}, rank {rank} has {other}. Resume such a "
                "pipeline from its own checkpoint"
            )
