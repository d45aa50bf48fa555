"""diloco.ctl(): control commands for a running syncer."""

from __future__ import annotations

import os
import uuid
from functools import partial

from diloco._base import config, run_state, shard_status
from diloco._base.arguments import address, seconds, text
from diloco._base.errors import code_of, with_code
from diloco._base.interruptible import interruptible
from diloco._base.light import light
from diloco._C_light import ShardState


def ctl(
    syncer: str,
    order: str = "set",
    learner: str = "",
    *,
    within_s: float = 30.0,
    order_id: str = "",
    timeout_s: float = 5.0,
    key_file: str | os.PathLike[str] | None = None,
    syncer_key_file: str | os.PathLike[str] | None = None,
    **settings: config.SettingValue,
) -> str:
    """Sends a control command, as `diloco ctl` does, and returns the syncer's answer.

    Call it on the syncer's machine or with the operator's key. For a sharded syncer, list the addresses of all shards.
    Every command but "drain" needs all of them to answer.

    - "set" changes all the given settings or none, as in `ctl("127.0.0.1:29400", outer_lr=0.5)`.
    - "pause" and "resume" stop and resume merging.
    - "drain" makes `learner` send its remaining updates within `within_s` seconds and exit.
    - "readmit" lets an ejected `learner` join again.

    A command that repeats an earlier `order_id` is answered without running again.

    Raises:
        ValueError: The syncer refuses the command.
        ConnectionError: No answer came within `timeout_s`. Its `code` tells why, as for `diloco.status()`.
    """
    texts = config.setting_texts(settings, "a command", ())
    keys = config.key_files(key_file, syncer_key_file)
    syncer, order, learner = address("syncer", syncer), text("order", order, "pause"), text("learner", learner)
    within_s, timeout_s = seconds("within_s", within_s), seconds("timeout_s", timeout_s)
    order_id = text("order_id", order_id) or uuid.uuid4().hex[:16]
    states = run_state.ask_of_one_run(syncer, timeout_s, keys, need_all=order != "drain").shards
    addresses = shard_status.addresses(syncer)
    shards = [one.shard for one in states if _concerns(one, order, learner)] or [states[0].shard]
    replies: list[str] = []
    for index in shards:
        give = partial(light.give_order, addresses[index], order, texts, learner, within_s, order_id, timeout_s, keys)
        try:
            replies.append(interruptible(give))
        except (ValueError, ConnectionError) as error:
            if not replies:
                raise
            advice = "The shards before it have executed the command; repeat it, or undo it"
            raise with_code(code_of(error), type(error)(f"shard {index}: {error}. {advice}")) from None
        if order == "drain":  # the learner tells the other shards itself
            break
    return replies[0]


def _concerns(shard: ShardState, order: str, learner: str) -> bool:
    """A command about one learner goes only to the shards that know it."""
    if order == "drain":
        return any(one.id == learner and one.connected for one in shard.learners)
    return order != "readmit" or bool(shard.details and learner in shard.details.sent_away)
