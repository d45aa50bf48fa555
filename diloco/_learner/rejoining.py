"""For a learner that has started without its syncer, and only later hears that it lacks the run's buffers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace

from diloco._learner.connector import Connector
from diloco._learner.context import LearnerContext
from diloco._learner.stand_ins import stand_in
from diloco.recovery.giver import Giver


def rejoin(
    connector: Connector, fixed: dict[str, str], giver: Giver, context: LearnerContext, refusal: ValueError
) -> None:
    """A native learner's tensors are fixed, so one with stand-ins replaces it. All ranks call this together.

    The new one gets the old one's anchors, steps and tokens, so that its work counts as any late learner's does.
    """
    untrained, device = context.untrained, context.parameters[0].real.device
    connector.name = context.learner_id
    with suppress(ConnectionError):  # The syncer has gone again, and its next refusal leads here once more.
        stand_in(untrained, refusal, context.syncer, context.keys, connector.name, device)
    with nullcontext() if context.of_leader(lambda: _has_trained_apart(context)) else _at_the_anchors(context):
        context.native.close(0.0)
        context.write_log()
        if (island := connector.island(untrained.buffers)) and context.island:
            island = replace(island, replicas=context.island.replicas)  # A comparison may be under way.
            untrained.buffers = island.buffers
        native = connector.native(island, untrained.buffers, fixed)
        if added := context.parameters[len(connector.parameters) :]:
            native.grow([parameter.given() for parameter in added])
    context.use(native, island)
    giver.use(native, island)
    if island:
        native.join(0.0, context.write_log)  # It starts the exchanges between the ranks.
    steps, tokens = context.crossed.steps, context.crossed.tokens
    for step in range(steps):
        native.boundary((tokens + step) // steps, 0.0, context.write_log)


def _has_trained_apart(context: LearnerContext) -> bool:
    """The core drops such work too, but the global weights may reach it before it has heard of all the steps."""
    try:
        status = context.status()
    except ConnectionError:
        return False
    has_merged = any(fragment["version"][1] for fragment in status["fragments"])
    return has_merged and context.crossed.steps > int(status["settings"]["sync_every"])


@contextmanager
def _at_the_anchors(context: LearnerContext) -> Iterator[None]:
    """The trained values wait in host memory."""
    tensors = [parameter.real.data for parameter in context.parameters]
    trained = [tensor.to("cpu", copy=True) for tensor in tensors]
    try:
        for index, tensor in enumerate(tensors):
            tensor.copy_(context.anchor(index))
        yield
    finally:
        for tensor, values in zip(tensors, trained, strict=True):
            tensor.copy_(values)
