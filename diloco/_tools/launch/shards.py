"""The syncer of a launched run: one process for each shard. It is the native program, unless a device needs torch."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import diloco
from diloco._shards import Status
from diloco._tools.command import CommandError
from diloco._tools.launch.child import Child
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement

_PROGRAM = Path(diloco.__file__).parent / "bin" / "diloco-syncer"
_ANSWER_S = 2.0
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


class Ports(NamedTuple):
    syncer: int
    http: int = 0


def syncer_command(
    options: LaunchOptions, placement: Placement, index: int, ports: Ports, others: Sequence[Ports] = ()
) -> list[str]:
    """With the ports of all `others`, this shard's page shows the whole run."""
    suffix = f"-{index}" if options.shards > 1 else ""
    with_torch = [sys.executable, "-P", "-m", "diloco", "syncer", "--merge-device", options.merge_device]
    command = with_torch if options.merge_device else [str(_PROGRAM)]
    command += ["--merge-threads", str(placement.cores.of_shard)]
    command += ["--bind", f"{placement.bind}:{ports.syncer}", "--http", f"{options.http_host}:{ports.http}"]
    if options.http_public:
        command.append("--http-public")
    if others:
        host = _LOOPBACK_OF.get(options.http_host, options.http_host)
        command += ["--http-shards", ",".join(f"{host}:{other.http}" for other in others)]
    command += ["--shard", f"{index}/{options.shards}", "--state-dir", str(options.state)]
    command += ["--event-log", str(Path(options.out, f"events{suffix}.jsonl"))]
    command += ["--endpoint-file", str(_endpoint_file(options, index))]
    if origin := options.directory.origin():  # it is read only until the state directory has the weights
        command += ["--from-snapshot", str(origin.folder)]
    if placement.keys:
        command += ["--key-file", str(placement.keys / "syncer.secret")]
        command += ["--allow-list", str(placement.keys / "allowed")]
    if options.config:
        command += ["--config", options.config]
    for name, value in options.settings.items():
        command += [f"--{name.replace('_', '-')}", value]
    return command


def _endpoint_file(options: LaunchOptions, index: int) -> Path:
    return Path(options.out, f".endpoint-{index}")


class Shards:
    """Starts all shards and returns when they listen. A shard that is restarted takes its first port again."""

    def __init__(self, options: LaunchOptions, placement: Placement, abandoned: Callable[[], bool]) -> None:
        # Shard 0 serves the page of the whole run, so it starts when the ports of the others are known.
        rest = {index: _start(options, placement, index, ()) for index in range(1, options.shards)}
        others = [_ports(child, _endpoint_file(options, index), abandoned) for index, child in rest.items()]
        self.children = [_start(options, placement, 0, others), *rest.values()]
        ports = [_ports(self.children[0], _endpoint_file(options, 0), abandoned), *others]
        self._options, self._placement, self._ports = options, placement, ports
        self.moved_to: dict[int, Path] = {}
        for index, child in enumerate(self.children):
            child.command = self._command(options, index)
        self.address = ",".join(f"{placement.host}:{one.syncer}" for one in ports)
        name = placement.host if placement.keys else socket.gethostname()
        host = name if options.http_host in _LOOPBACK_OF else options.http_host
        self.urls = [f"http://{host}:{one.http}/" for one in ports]
        self._loopback = ",".join(f"127.0.0.1:{one.syncer}" for one in ports)
        self._keys: dict[str, Any] = {
            "key_file": placement.keys / "operator.secret" if placement.keys else "",
            "syncer_key_file": placement.keys / "syncer.public" if placement.keys else "",
        }

    def _command(self, options: LaunchOptions, index: int) -> list[str]:
        return syncer_command(options, self._placement, index, self._ports[index], () if index else self._ports[1:])

    def move(self, index: int, out: Path) -> None:
        """From its next start on, this shard keeps its state and its event log there."""
        self.children[index].command = self._command(replace(self._options, out=str(out)), index)
        self.moved_to[index] = out

    @property
    def arguments(self) -> list[str]:
        """With these, a command of diloco reaches the syncer as its operator."""
        return [*(f"--{name.replace('_', '-')}={file}" for name, file in self._keys.items()), self._loopback]

    def snapshot(self, folder: Path) -> None:
        diloco.snapshot(self._loopback, folder, **self._keys)

    def status(self, timeout_s: float = _ANSWER_S) -> Status:
        """ConnectionError if no shard answers. ValueError for the moment in which shards know different learners."""
        return diloco.status(self._loopback, timeout_s, **self._keys)

    def drain(self, learner: str, within_s: float) -> bool:
        """Whether the learner was asked to deliver its work and leave."""
        try:
            diloco.ctl(self._loopback, "drain", learner, within_s=within_s, timeout_s=_ANSWER_S, **self._keys)
        except (ConnectionError, ValueError):  # it has just left, or the syncer is being restarted
            return False
        return True

    def stop(self, abandoned: Callable[[], bool]) -> None:
        """Returns when they have stored the weights and ended."""
        for child in self.children:
            child.terminate()
        while any(child.returncode is None for child in self.children) and not abandoned():
            time.sleep(0.02)
        for child in self.children:
            child.kill()


def _start(options: LaunchOptions, placement: Placement, index: int, others: Sequence[Ports]) -> Child:
    _endpoint_file(options, index).unlink(missing_ok=True)
    name = f"syncer-{index}" if options.shards > 1 else "syncer"
    ports = Ports(
        placement.first_port and placement.first_port + index, options.http_port and options.http_port + index
    )
    ended_by = signal.SIGINT if placement.signals_all else signal.SIGTERM  # it must outlast the learners' delivery
    command = syncer_command(options, placement, index, ports, others)
    variables = os.environ | {"OMP_NUM_THREADS": str(placement.cores.of_shard)}
    if placement.shard_gpus:
        variables["CUDA_VISIBLE_DEVICES"] = placement.shard_gpus[index]
    return Child(name, command, variables, options.log(name), ended_by)


def _ports(child: Child, file: Path, abandoned: Callable[[], bool]) -> Ports:
    while not file.exists():
        if (code := child.returncode) is not None:
            said = re.sub(r"(?m)^diloco.syncer: error: ", "", child.last_output())
            raise CommandError(f"the syncer did not start: {said}", 2 if code == 2 else 1)
        if abandoned():
            raise CommandError("stopped before the syncer had started", 1)
        time.sleep(0.01)
    syncer, http = (urlsplit(path.read_text().strip()).port for path in (file, Path(f"{file}.http")))
    assert syncer and http
    return Ports(syncer, http)
