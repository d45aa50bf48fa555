"""For a learner that has started without its syncer, and only later hears that it lacks the run's buffers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace

from diloco._learner.connector import Connector
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.recovery.donor import Donor
from diloco._learner.stand_ins import stand_in


def rejoin(
    connector: Connector, fixed: dict[str, str], donor: Donor, context: LearnerContext, refusal: ValueError
) -> None:
    """Replaces the native learner, whose tensors are fixed, by one with stand-ins. All ranks call this together.

    The new one gets the old one's anchors, steps and tokens, so that its work counts as any late learner's does.
    """
    session, replica = context.session, context.replica
    untrained, device = replica.untrained, replica.parameters[0].real.device
    connector.name = session.learner_id
    with suppress(ConnectionError):  # The syncer has gone again, and its next refusal leads here once more.
        stand_in(untrained, session.syncer, session.keys, connector.name, device)
    with nullcontext() if session.ranks.of_leader(lambda: _has_trained_apart(session)) else _at_the_anchors(replica):
        session.native.close(0.0)
        session.write_log()
        if (island := connector.island(untrained.buffers)) and session.ranks.island:
            island = replace(island, replicas=session.ranks.island.replicas)  # A comparison may be under way.
            untrained.buffers = island.buffers
        native = connector.native(island, untrained.buffers, fixed)
        if added := replica.parameters[len(connector.parameters) :]:
            native.grow([parameter.given() for parameter in added])
    context.use(native, island)
    donor.use(native, island)
    if island:
        native.join(0.0, session.write_log)  # It starts the exchanges between the ranks.
    steps, tokens = session.progress.crossed.steps, session.progress.crossed.tokens
    for step in range(steps):
        native.boundary((tokens + step) // steps, 0.0, session.write_log)


def _has_trained_apart(session: Session) -> bool:
    """Returns whether the learner has trained alone for more than a sync, beside a run that has merged.

    The core drops such work too, but the global weights may reach it before it has heard of all the steps.
    """
    try:
        run = session.run_state()
    except ConnectionError:
        return False
    has_merged = any(outer_steps for _, outer_steps in run.versions.values())
    return has_merged and session.progress.crossed.steps > run.first.sync_every


@contextmanager
def _at_the_anchors(replica: Replica) -> Iterator[None]:
    """Sets the parameters to their anchors within the block. The trained values wait in host memory."""
    tensors = [parameter.real.data for parameter in replica.parameters]
    trained = [tensor.to("cpu", copy=True) for tensor in tensors]
    try:
        for index, tensor in enumerate(tensors):
            tensor.copy_(replica.anchors.of(index))
        yield
    finally:
        for tensor, values in zip(tensors, trained, strict=True):
            tensor.copy_(values)
