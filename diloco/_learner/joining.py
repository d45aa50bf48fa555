"""Connects a learner to its syncer and waits for the global weights."""

from __future__ import annotations

import time

from diloco import config
from diloco._arguments import address, path, seconds, text
from diloco._default_id import default_learner_id
from diloco._errors import code_of, logger
from diloco._learner.closing import EXIT_FLUSH_S
from diloco._learner.constants import Constants
from diloco._learner.context import LearnerContext
from diloco._learner.device_defaults import device_defaults
from diloco._learner.options import OPTIONS, LearnerOptions, Selection
from diloco._learner.placement import RingOptions
from diloco._learner.runtime import Runtime
from diloco._learner.saving import warn_of_other_names
from diloco._learner.stand_ins import stand_in
from diloco._learner.starting_over import tokens_before_restart
from diloco._learner.timing import Timing
from diloco._native import _C
from diloco._values.digests import digests
from diloco._values.untrained import Untrained
from diloco.island import make_island
from diloco.recovery.giver import Giver


def join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool) -> Runtime:
    try:
        return _join(selection, options, has_optimizer=has_optimizer, refusal=None)
    except ValueError as error:
        if code_of(error) != "refused-layout" and (options.local_buffers or code_of(error) != "refused-buffers"):
            raise
        refusal = error.with_traceback(None)
    return _join(selection, options, has_optimizer=has_optimizer, refusal=refusal)


def _join(selection: Selection, options: LearnerOptions, *, has_optimizer: bool, refusal: ValueError | None) -> Runtime:
    """After a `refusal` of its model, it tries with stand-ins for the run's buffers."""
    timing = Timing()
    keys = config.key_files(options.key_file, options.syncer_key_file)
    give_up_after_s = seconds("give_up_after_s", options.give_up_after_s)
    join_timeout_s = seconds("join_timeout_s", options.join_timeout_s)
    ledger_dir = path("ledger_dir", options.ledger_dir, config.variable("DILOCO_LEDGER_DIR"))
    texts = config.environment_settings() | config.setting_texts(options.settings, "a learner", OPTIONS)
    from_environment = texts.pop("run_id", "")
    named = None if options.run_id is None else text("run_id", options.run_id)
    run_id = config.argument(named, "DILOCO_RUN_ID", from_environment)
    model, parameters = selection
    ring = RingOptions(texts, options.device_kernels)
    texts = device_defaults(parameter.real for parameter in parameters) | texts
    own = config.take_own_settings(texts)
    syncer = address("syncer", config.argument(options.syncer, "DILOCO_SYNCER", config.DEFAULT_SYNCER))
    unnamed = options.learner_id is None and not config.variable("DILOCO_LEARNER_ID")
    default_id = default_learner_id(syncer) if unnamed else ""
    name = text("learner_id", config.argument(options.learner_id, "DILOCO_LEARNER_ID", default_id))
    for switch, value in {"split_replicas": options.split_replicas, "device_kernels": options.device_kernels}.items():
        if not isinstance(value, bool):
            raise TypeError(f"{switch}: expected True or False, got {value!r}")
    untrained = Untrained(model, parameters, options.local_buffers)
    reshaped = stand_in(untrained, refusal, syncer, keys, name, parameters[0].real.device) if refusal else []
    island = make_island(
        options.island,
        model,
        parameters,
        untrained.buffers,
        name,
        texts | {"shards": str(1 + syncer.count(","))},
        split_replicas=options.split_replicas,
        device_buffer_bytes=own["device_buffer_bytes"],
    )
    if island and island.split:
        own["device_buffer_bytes"] = island.split.ring_bytes(own["device_buffer_bytes"])
    if island:
        untrained.buffers = island.buffers
    constants = Constants(untrained, reshaped)
    fixed = digests(
        untrained.frozen + constants.computed(), untrained.masks, island.gather if island else lambda own: [own]
    )
    tensors = [p.given() for p in parameters] + [buffer.given() for buffer in untrained.buffers]

    def connect() -> _C.Learner:
        return _C.Learner(
            parameters=tensors + (island.placeholders() if island else []),
            syncer=syncer,
            learner_id=island.learner_id if island else name,
            run_id=run_id,
            settings=texts,
            give_up_after_s=give_up_after_s,
            device_kernels=options.device_kernels,
            ledger_dir=ledger_dir,
            linger_s=EXIT_FLUSH_S,
            keys=keys,
            island=island.native if island else None,
            fixed=fixed,
            timeline=config.variable("DILOCO_TIMELINE"),
            launched=config.launched(),
            has_optimizer=has_optimizer,
            **own,
        )

    context = LearnerContext(model, parameters, untrained, timing, connect, island=island, syncer=syncer, keys=keys)
    runtime = Runtime(context, Giver(context.native, context.state, island), constants, ring)
    try:
        with context.adopting():
            has_weights = _wait_for_weights(
                context, join_timeout_s, may_evaluate=not has_optimizer and not config.launched()
            )
        if island:
            island.joined()
        runtime.tokens_to_repeat = context.trained_before = tokens_before_restart(context)
        constants.joined(context, fixed, has_weights=has_weights)
        runtime.loads.accept()
        warn_of_other_names(context, fixed)
    except BaseException:
        context.native.close(0.0)
        raise
    return runtime


def _wait_for_weights(context: LearnerContext, timeout_s: float, *, may_evaluate: bool) -> bool:
    start = time.perf_counter()
    try:
        joined = context.native.join(timeout_s, context.write_log)
    finally:
        context.timing.joined(start)
        context.write_log()
    logger.info("[%s] %s", context.learner_id, context.native.describe())
    stats = context.native.stats()
    if joined:
        context.fill()
        if any(n > 0 for _, n in stats["versions"]):
            logger.info(
                "[%s] joined a run in progress and loaded its global weights. To restore unmerged updates, load this "
                "learner's checkpoint. recover() copies the optimizer state and schedule from a running learner",
                context.learner_id,
            )
    elif stats["state"] == "joining":  # the core itself says when nobody is there
        context.warn(
            "no-global-weights",
            f"the global weights of the syncer at {context.syncer} did not arrive within {timeout_s:g} s. Training "
            "starts from the local weights, and the learner joins when they arrive",
        )
    elif stats["state"] == "training" and may_evaluate and timeout_s > 0:
        context.warn(
            "no-global-weights",
            f"the global weights of the syncer at {context.syncer} did not arrive within {timeout_s:g} s, so the model "
            "keeps its own until a step adopts them. To evaluate the run's weights, raise join_timeout_s",
        )
    return joined
