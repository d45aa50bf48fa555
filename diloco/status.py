"""diloco.status(): asks a running syncer how it is."""

from __future__ import annotations

import json
import os
from typing import Any

from diloco import config
from diloco._arguments import address, seconds
from diloco._interruptible import interruptible
from diloco._native import _C


def status(
    syncer: str,
    timeout_s: float = 5.0,
    *,
    key_file: str | os.PathLike[str] | None = None,
    syncer_key_file: str | os.PathLike[str] | None = None,
) -> dict[str, Any]:
    """What `diloco status` shows, as a dictionary: learners, fragments, open rounds, ledger, bytes, memory.

    `key_file` and `syncer_key_file` as for a learner: any key on the syncer's allow-list may ask.

    Raises ValueError (malformed address, bad key file), ConnectionError (nobody there, keys that do not fit, or no
    answer within `timeout_s` seconds).
    """
    syncer, timeout_s = address("syncer", syncer), seconds("timeout_s", timeout_s)
    keys = config.key_files(key_file, syncer_key_file)
    out: dict[str, Any] = json.loads(interruptible(lambda: _C.query_status(syncer, timeout_s, keys)))
    return out
