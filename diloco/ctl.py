"""diloco.ctl(): orders to a running syncer."""

from __future__ import annotations

import os

from diloco import config
from diloco._arguments import address, seconds, text
from diloco._interruptible import interruptible
from diloco._native import _C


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
    """What `diloco ctl` does, from the syncer's own machine or with the operator's key; returns what holds now, as a
    sentence.

    "set" changes settings while the run goes on, all that are named or none: ctl("127.0.0.1:29400", outer_lr=0.5).
    "pause" and "resume" are for merging. "drain" sends a learner home, which may take `within_s` seconds to bring the
    rest of its work. "readmit" lets the name of a learner in again that was sent away. An order with the id of an
    earlier one does nothing twice.

    Raises ValueError with the syncer's reason if it refuses, ConnectionError if nobody answers within `timeout_s`.
    """
    texts = config.setting_texts(settings, "an order", ())
    keys = config.key_files(key_file, syncer_key_file)
    syncer, order, learner = address("syncer", syncer), text("order", order, "pause"), text("learner", learner)
    within_s, timeout_s = seconds("within_s", within_s), seconds("timeout_s", timeout_s)
    order_id = text("order_id", order_id)
    return interruptible(lambda: _C.give_order(syncer, order, texts, learner, within_s, order_id, timeout_s, keys))
