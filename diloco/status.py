"""diloco.status(): asks a running syncer how it is."""

from __future__ import annotations

import os
from typing import Any

from diloco._base import config, shard_status
from diloco._base.arguments import address, seconds


def status(
    syncer: str,
    timeout_s: float = 5.0,
    *,
    key_file: str | os.PathLike[str] | None = None,
    syncer_key_file: str | os.PathLike[str] | None = None,
) -> dict[str, Any]:
    """Returns what `diloco status` shows, as a dictionary: learners, fragments, open rounds, ledger, bytes, memory.

    `key_file` and `syncer_key_file` as for a learner: any key on the syncer's allow-list may ask.

    For a sharded syncer, list the addresses of all shards, separated by commas. The result describes the whole run. A
    shard that does not answer is left out of it, and named under `waiting` and `shards`.

    Raises ValueError (malformed address, wrong list of shards, bad key file), ConnectionError (nobody there, keys that
    do not fit, or no answer within `timeout_s` seconds). The attribute `code` of a ConnectionError is
    "key-not-admitted", "other-run" (the syncer has another key, or none), "other-protocol" or "no-answer".
    """
    syncer, timeout_s = address("syncer", syncer), seconds("timeout_s", timeout_s)
    keys = config.key_files(key_file, syncer_key_file)
    return shard_status.joined(shard_status.ask(syncer, timeout_s, keys, need_all=False))
