"""diloco.Syncer: the syncer inside a Python process, the same class as the native program."""

from __future__ import annotations

import json
import os
from typing import Any

import torch
from torch import Tensor

from diloco import config
from diloco._arguments import address, flag, path, seconds, text, whole_number
from diloco._learner import exit
from diloco._native import _C

_MOST_THREADS = 1024
_ARGUMENTS = (
    *("bind", "insecure", "key_file", "allow_list", "event_log", "capture", "state_dir", "endpoint_file"),
    *("merge_threads", "merge_device", "shutdown_s", "from_snapshot", "shard"),
)


class Syncer:
    """Holds the global weights, merges what learners send. Its threads never touch Python.

    Args:
        bind: "host:port"; port 0 lets the kernel choose, `endpoint` tells which.
        shard: "I/N" makes this shard I of N, counted from 0 (docs/guides/shards.md).
        insecure: allow an address other than loopback without keys. Anyone who reaches the port may then take part.
        key_file: this syncer's .secret file of `diloco keygen`; connections are then encrypted, and only who is on the
        allow_list may connect: a file with the learners' .public files, one line each.
        event_log: file that gets one JSON line per event, appended.
        state_dir: folder where the global weights are stored; a syncer that is given it again goes on from there.
        from_snapshot: folder of diloco.snapshot() to begin from, unless state_dir has a run.
        capture: with event_log: folder that keeps what is merged, for `diloco replay`.
        endpoint_file: file that gets the real endpoint once bound.
        merge_threads: threads that check and merge contributions. 0 takes one for every core.
        merge_device: device that merges, like "cuda"; default: host memory. The weights are the same, except for
            the last bits of the isotropic merge. It pays for that merge, or where the bus is faster than the
            memory of the cores.
        shutdown_s: how long stop() lets open rounds finish.
        settings: names of the settings table; DILOCO_<NAME> variables count where no argument is given.

    Raises ValueError (wrong setting, state of another run), TypeError (unknown setting), ConnectionError (port in use),
    OSError (state_dir is in use by another syncer, damaged, or cannot be written).
    """

    def __init__(
        self,
        bind: str = "127.0.0.1:0",
        *,
        shard: str = "0/1",
        insecure: bool = False,
        key_file: str | os.PathLike[str] | None = None,
        allow_list: str | os.PathLike[str] | None = None,
        event_log: str | os.PathLike[str] | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        from_snapshot: str | os.PathLike[str] | None = None,
        capture: str | os.PathLike[str] | None = None,
        endpoint_file: str | os.PathLike[str] | None = None,
        merge_threads: int = 0,
        merge_device: str | torch.device | None = None,
        shutdown_s: float = 10.0,
        **settings: config.SettingValue,
    ) -> None:
        self._shutdown_s = seconds("shutdown_s", shutdown_s)
        self._c = _C.Syncer(
            settings=config.environment_settings() | config.setting_texts(settings, "diloco.Syncer", _ARGUMENTS),
            bind=address("bind", bind),
            insecure=flag("insecure", insecure),
            key_file=path("key_file", key_file),
            allow_list=path("allow_list", allow_list),
            merge_threads=whole_number("merge_threads", merge_threads, 0, _MOST_THREADS),
            event_log=path("event_log", event_log),
            state_dir=path("state_dir", state_dir),
            endpoint_file=path("endpoint_file", endpoint_file),
            shutdown_s=self._shutdown_s,
            merge_device="" if merge_device is None else str(merge_device),
            from_snapshot=path("from_snapshot", from_snapshot),
            capture=path("capture", capture),
            shard=text("shard", shard, "0/4"),
        )
        exit.close_syncer_at_exit(self)

    @property
    def endpoint(self) -> str:
        """Address as learners want it, "host:port"."""
        return self._c.endpoint().removeprefix("tcp://")

    @property
    def running(self) -> bool:
        return self._c.running()

    def status(self) -> dict[str, Any]:
        """What `diloco status` shows."""
        out: dict[str, Any] = json.loads(self._c.status_json())
        return out

    def weights(self) -> dict[str, Tensor]:
        """A float32 copy of the global weights by name, tied names included; empty until a learner has joined.
        ValueError for one of several shards, which has only its own fragments."""
        if self.status()["shard"][1] > 1:
            raise ValueError("one shard has only a part of the weights; run `diloco export` with all addresses")
        out: dict[str, Tensor] = {}
        for name, tensor, aliases, _ in self._c.weights():
            out |= dict.fromkeys((name, *aliases), tensor)
        return out

    def stop(self, shutdown_s: float | None = None) -> None:
        """Finishes open rounds or gives up after `shutdown_s`; ends all threads. Idempotent."""
        self._c.stop(self._shutdown_s if shutdown_s is None else seconds("shutdown_s", shutdown_s))

    def __enter__(self) -> Syncer:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<diloco.Syncer at {self.endpoint}>"

    def __getstate__(self) -> object:
        raise TypeError("a diloco.Syncer is a running server and cannot be copied or pickled")
