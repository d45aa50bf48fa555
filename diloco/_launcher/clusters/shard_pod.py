"""A shard in a pod of its own. It starts when the launcher has prepared the state, and ends with the run."""

from __future__ import annotations

import json
import time
from contextlib import suppress

from diloco import config
from diloco._launcher.clusters.placement import Placement, dialled_as
from diloco._launcher.core.hang import budget_is_spent
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.line import FAR_S, timeline_of
from diloco._launcher.shell.shards import start_shard
from diloco._launcher.shell.signals import counted_signals
from diloco._light import light
from diloco._shards import Status

_POLL_S = 0.25


def run_shard(options: LaunchOptions, placement: Placement, index: int) -> int:
    while (status := _of_first_shard(placement)) is None:
        time.sleep(_POLL_S)
    with counted_signals() as signals:
        child, heard_at = start_shard(options, placement, index, (), timeline_of(status)), time.monotonic()
        while child.returncode is None:
            time.sleep(_POLL_S)
            if newer := _of_first_shard(placement):
                status, heard_at = newer, time.monotonic()
            if signals or (budget_is_spent(status) and time.monotonic() > heard_at + FAR_S):
                child.terminate()
            for line in child.new_lines():
                print(line, flush=True)
    return 128 + signals[0] if signals else int(child.returncode != 0)


def _of_first_shard(placement: Placement) -> Status | None:
    assert placement.keys
    keys = config.key_files(placement.keys / "operator.secret", placement.keys / "syncer.public")
    with suppress(OSError):
        address = f"{dialled_as(placement.host.strip('[]'))}:{placement.ports[0]}"
        return dict(json.loads(light.query_status(address, FAR_S, keys)))
    return None
