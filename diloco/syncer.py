"""diloco.Syncer: the syncer inside a Python process, the same class as the native program."""

from __future__ import annotations

import json
import os
from typing import Any

import torch
from torch import Tensor

from diloco._base import config
from diloco._base.arguments import address, flag, path, seconds, text, whole_number
from diloco._learner import exit
from diloco._model.native import _C
from diloco._model.values.forms import restored

_MOST_THREADS = 1024
_ARGUMENTS = (
    *("bind", "insecure", "key_file", "allow_list", "event_log", "capture", "state_dir", "endpoint_file"),
    *("merge_threads", "merge_device", "shutdown_s", "from_snapshot", "shard"),
)


class Syncer:
    """Runs a syncer inside this process, on threads that never take the GIL.

    Args:
        bind: The "host:port" to listen on. With port 0 the kernel chooses, and `endpoint` has the result.
        shard: "I/N" makes this shard I of N, counted from 0 (docs/reference/by-hand.md).
        insecure: Allows an address other than loopback without keys. Anyone who reaches the port can then join.
        key_file: The syncer's `.secret` file from `diloco keygen`. Connections are then encrypted.
        allow_list: A file with the public keys that may connect, one per line.
        event_log: A file to which one JSON line is appended per event.
        state_dir: A directory in which the global weights are stored, and from which the syncer resumes.
        from_snapshot: A snapshot to start from, unless `state_dir` holds a run.
        capture: A directory that keeps every merged contribution for `diloco replay`. It needs `event_log`.
        endpoint_file: A file that receives the address once the port is bound.
        merge_threads: The threads that validate and merge contributions. 0 means one per core.
        merge_device: A device for merging, such as "cuda". It pays off for the isotropic merge (docs/guides/sizing.md).
        shutdown_s: How long `stop()` waits for open rounds.
        **settings: Any setting (docs/reference/settings.md). `DILOCO_*` variables supply those that are not given.

    Raises:
        ValueError: A setting is invalid, or the stored state belongs to another run.
        TypeError: A setting is unknown.
        ConnectionError: The port is in use.
        OSError: `state_dir` is in use, damaged or unwritable.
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
        """The "host:port" to give to learners."""
        return self._c.endpoint().removeprefix("tcp://")

    @property
    def running(self) -> bool:
        return self._c.running()

    def status(self) -> dict[str, Any]:
        """Returns the status, as `diloco.status()` does."""
        out: dict[str, Any] = json.loads(self._c.status_json())
        return out

    def weights(self) -> dict[str, Tensor]:
        """Returns a float32 copy of the global weights by name, including tied names. Buffers have their own dtype.

        It is empty until a learner has joined. One of several shards raises ValueError.
        """
        if self.status()["shard"][1] > 1:
            raise ValueError("one shard has only a part of the weights; run `diloco export` with all addresses")
        out: dict[str, Tensor] = {}
        for name, tensor, aliases, _ in restored(self._c.weights()):
            out |= dict.fromkeys((name, *aliases), tensor)
        return out

    def stop(self, shutdown_s: float | None = None) -> None:
        """Waits up to `shutdown_s` for open rounds, and ends all threads. A second call does nothing."""
        self._c.stop(self._shutdown_s if shutdown_s is None else seconds("shutdown_s", shutdown_s))

    def __enter__(self) -> Syncer:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        return f"<diloco.Syncer at {self.endpoint}>"

    def __getstate__(self) -> object:
        raise TypeError("a diloco.Syncer is a running server and cannot be copied or pickled")
