"""Connects a learner to its syncer and waits for the global weights."""

from __future__ import annotations

import time
from functools import partial

from diloco._base import config
from diloco._base.arguments import seconds
from diloco._base.errors import code_of, logger
from diloco._learner.connector import Connector
from diloco._learner.constants import Constants
from diloco._learner.options import LearnerOptions, Selection
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.ranks import Ranks
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.timing import Timing
from diloco._learner.recovery.donor import Donor
from diloco._learner.rejoining import rejoin
from diloco._learner.runtime import Runtime
from diloco._learner.saving import warn_of_other_names
from diloco._learner.stand_ins import stand_in
from diloco._learner.starting_over import tokens_before_restart
from diloco._model.values.digests import digests
from diloco._model.values.untrained import Untrained


def join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool) -> Runtime:
    try:
        return _join(selection, options, has_optimizer=has_optimizer, refusal=None)
    except ValueError as error:
        if code_of(error) != "refused-layout" and (options.local_buffers or code_of(error) != "refused-buffers"):
            raise
        refusal = error.with_traceback(None)
    return _join(selection, options, has_optimizer=has_optimizer, refusal=refusal)


def _join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool, refusal: ValueError | None) -> Runtime:
    """Makes one attempt to join. After a `refusal` of its model, it uses stand-ins for the run's buffers."""
    timing = Timing()
    join_timeout_s = seconds("join_timeout_s", options.join_timeout_s)
    connector = Connector(selection, options, has_optimizer=has_optimizer)
    model, parameters = selection
    syncer, keys = connector.syncer, connector.keys
    untrained = Untrained(model, parameters, options.local_buffers)
    reshaped = stand_in(untrained, refusal, syncer, keys, connector.name, parameters[0].real.device) if refusal else []
    island = connector.island(untrained.buffers)
    if island:
        untrained.buffers = island.buffers
    constants = Constants(untrained, reshaped)
    session = Session(Ranks(island), syncer, keys)
    fixed = digests(untrained.frozen + constants.computed(), untrained.masks, session.ranks.gather)
    replica = Replica(session, model, parameters, untrained)
    session.open(connector.native(island, untrained.buffers, fixed))
    context = LearnerContext(session, replica, timing)
    donor = Donor(session.native, replica.state, island)
    runtime = Runtime(context, donor, constants, connector.ring)
    try:
        with context.adopting():
            has_weights = _wait_for_weights(
                context, join_timeout_s, may_evaluate=not has_optimizer and not config.launched()
            )
        if island:
            island.joined()
        runtime.tokens_to_repeat = session.progress.trained_before = tokens_before_restart(session)
        constants.joined(session, replica.buffers, context.uploader, fixed, has_weights=has_weights)
        runtime.loads.accept()
        warn_of_other_names(session, replica, fixed)
    except BaseException:
        session.native.close(0.0)
        raise
    if not options.local_buffers:
        context.rejoin = partial(rejoin, connector, fixed, donor)
    return runtime


def _wait_for_weights(context: LearnerContext, timeout_s: float, *, may_evaluate: bool) -> bool:
    session, replica = context.session, context.replica
    start = time.perf_counter()
    try:
        joined = session.native.join(timeout_s, session.write_log)
    finally:
        context.timing.joined(start)
        session.write_log()
    logger.info("[%s] %s", session.learner_id, session.native.describe())
    stats = session.native.stats()
    if joined:
        replica.anchors.fill_uninitialised()
        if any(n > 0 for _, n in stats["versions"]):
            logger.info(
                "[%s] joined a run in progress and loaded its global weights. To restore unmerged updates, load this "
                "learner's checkpoint. recover() copies the optimizer state and schedule from a running learner",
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
    return joined
