"""Connects a learner to its syncer and waits for the global weights."""

from __future__ import annotations

import time

from diloco._base import config
from diloco._base.arguments import seconds
from diloco._base.errors import Advised, code_of, logger, name_list
from diloco._base.patience import RECOVERY_S
from diloco._learner.connector import Connector
from diloco._learner.constants import report_constants
from diloco._learner.options import LearnerOptions, Selection
from diloco._learner.own_copy import OwnCopy
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.goodput import Activity
from diloco._learner.parts.ranks import Ranks
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.timing import Timing
from diloco._learner.parts.transfers import Traffic
from diloco._learner.recovery.donor import Donor
from diloco._learner.recovery.load import wait_for_weights
from diloco._learner.recovery.rounded import should_economise
from diloco._learner.runtime import Runtime
from diloco._learner.saving import warn_of_other_names
from diloco._learner.stand_ins import stand_in
from diloco._learner.starting_over import tokens_before_restart
from diloco._model.values.digests import digests
from diloco._model.values.untrained import Untrained

_JOIN_S = 10.0
_AT_ONCE_S = 1.0  # A longer wait is shown, and leaves the cores to others.


def join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool) -> Runtime:
    try:
        return _join(selection, options, has_optimizer=has_optimizer, with_stand_ins=False)
    except ValueError as error:
        if code_of(error) != "refused-buffers":
            raise
    return _join(selection, options, has_optimizer=has_optimizer, with_stand_ins=True)


def _join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool, with_stand_ins: bool) -> Runtime:
    """Makes one attempt to join."""
    timing = Timing()
    limit_s = None if options.join_timeout_s is None else seconds("join_timeout_s", options.join_timeout_s)
    connector = Connector(selection, options, has_optimizer=has_optimizer)
    model, parameters = selection
    syncer, keys = connector.syncer, connector.keys
    untrained = Untrained(model, parameters, options.local_buffers)
    if with_stand_ins:
        stand_in(untrained, syncer, keys, parameters[0].real.device)
    island = connector.island(untrained.buffers)
    if island:
        untrained.buffers = island.buffers
    session = Session(Ranks(island), syncer, keys)
    gather = session.ranks.gather
    fixed = untrained.frozen.describe(gather) | digests([], untrained.masks, gather)
    replica = Replica(session, model, parameters, untrained)
    replica.state.economises = should_economise(session.ranks, parameters)
    waits_for_all = config.launched() and limit_s is None
    names = [one.name for one in parameters] + [one.name for one in untrained.buffers]
    copy = OwnCopy(session, names) if waits_for_all else None
    session.open(connector.native(island, untrained.buffers, fixed, copy.digests if copy else ()))
    context = LearnerContext(session, replica, timing)
    donor = Donor(session.native, replica.state, island)
    runtime = Runtime(context, donor, connector.ring)
    try:
        if copy and copy.digests:
            copy.write_anchors()
        with context.adopting(), session.doing(Activity.DOWNLOADING):
            _wait_for_weights(context, limit_s, may_evaluate=not has_optimizer and not config.launched())
        if copy and copy.digests:
            replica.weights.take_global()
        if island:
            island.joined()
        runtime.may_lack_weights = config.launched() and not waits_for_all
        session.progress.trained_before = runtime.starting_over.tokens = tokens_before_restart(session)
        report_constants(session, untrained, context.uploader, fixed)
        if (of_run := session.ranks.of_leader(session.fixed_of_run)) is not None:
            fixed |= _take_frozen(session, untrained, of_run)
        runtime.loads.accept()
        warn_of_other_names(session, replica, fixed)
    except BaseException:
        session.native.close(0.0)
        raise
    return runtime


def _take_frozen(session: Session, untrained: Untrained, of_run: dict[str, str]) -> dict[str, str]:
    """Returns the entries of the frozen tensors whose values this learner has taken from the run."""
    if names := untrained.frozen.meet_run(of_run):
        logger.info(
            "[%s] the run's values replace those of the frozen tensors %s", session.learner_id, name_list(names)
        )
    return {name: of_run[name] for name in names}


def _wait_for_weights(context: LearnerContext, limit_s: float | None, *, may_evaluate: bool) -> None:
    session, replica = context.session, context.replica
    start, timeout_s = time.perf_counter(), _JOIN_S if limit_s is None else limit_s
    try:
        joined = _join_in_time(context, timeout_s, is_default=limit_s is None, may_seed=may_evaluate)
    finally:
        context.timing.joined(start)
        session.write_log()
    logger.info("[%s] %s", session.learner_id, session.native.describe())
    stats = session.native.stats()
    if joined:
        replica.anchors.fill_uninitialised()
        if any(n > 0 for _, n in stats["versions"]):
            logger.info(
                Advised(
                    "[%s] joined a run in progress and loaded its global weights. To restore unmerged updates, load "
                    "this learner's checkpoint",
                    ". recover() copies the optimizer state and schedule from a running learner",
                ),
                session.learner_id,
            )
    elif stats["state"] == "joining":  # the core itself says when nobody is there
        session.warn(
            "no-global-weights",
            f"the global weights of the syncer at {session.syncer} did not arrive within {timeout_s:g} s. Training "
            "starts from the local weights, and the learner joins when they arrive",
        )
    elif stats["state"] == "training" and may_evaluate and timeout_s > 0:
        session.warn(
            "no-global-weights",
            f"the global weights of the syncer at {session.syncer} did not arrive within {timeout_s:g} s, so the model "
            "keeps its own until a step adopts them. To evaluate the run's weights, raise join_timeout_s",
        )


def _join_in_time(context: LearnerContext, timeout_s: float, *, is_default: bool, may_seed: bool) -> bool:
    """Returns whether the learner has the global weights. Only a limit that the user has set always holds."""
    session = context.session
    uploads = Traffic(session, "bytes_out")
    must_wait = is_default and config.launched()
    joined = session.native.join(_AT_ONCE_S if must_wait else timeout_s, session.write_log)

    def is_seeding() -> bool:
        return not joined and uploads.moved(session.native.stats()) > 0

    if not (must_wait or (is_default and may_seed and session.ranks.of_leader(is_seeding))):
        return joined
    wait_for_weights(context, RECOVERY_S)
    return session.ranks.of_leader(session.ever_adopted)
