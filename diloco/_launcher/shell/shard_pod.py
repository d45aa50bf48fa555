"""A shard in a pod of its own. It starts when the launcher has prepared the state, and ends when that has succeeded."""

from __future__ import annotations

import time
from contextlib import suppress

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._base.light import light
from diloco._C_light import ShardState
from diloco._launcher.clusters.placement import Placement, dialled_as
from diloco._launcher.core.opening import START_TRAINED_S
from diloco._launcher.core.timeline import Timeline
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import start_shard
from diloco._launcher.shell.signals import counted_signals
from diloco._launcher.sites.client import FAR_S
from diloco._launcher.state.default_preset import with_default_preset
from diloco._launcher.state.presence import read_record
from diloco._launcher.state.roles import with_inherited_settings

_POLL_S = 0.25


def run_shard(options: LaunchOptions, placement: Placement, index: int) -> int:
    deadline = time.monotonic() + START_TRAINED_S
    while (first := _of_first_shard(placement)) is None:
        if time.monotonic() > deadline:
            raise CommandError(coded("no-answer", "shard 0 has not answered for an hour; see the log of its pod"), 1)
        time.sleep(_POLL_S)
    options = with_default_preset(with_inherited_settings(options))
    with counted_signals() as signals:
        child, ends = start_shard(options, placement, index, (), Timeline(first.timeline, first.awaits_weights)), False
        while child.returncode is None:
            time.sleep(_POLL_S)
            if not ends and (ends := bool(signals) or read_record(options.directory.result_file).get("status") == 0):
                child.terminate()
            print(child.new_output(), end="", flush=True)
    return 128 + signals[0] if signals else int(child.returncode != 0 or not ends)


def _of_first_shard(placement: Placement) -> ShardState | None:
    keys = config.key_files(placement.keys / "operator.secret", placement.keys / "syncer.public")
    with suppress(OSError):
        address = f"{dialled_as(placement.host.strip('[]'))}:{placement.ports[0]}"
        return light.query_state(address, FAR_S, keys, in_detail=False)[0]
    return None
