"""The syncer of a launched run: one process for each shard. It is the native program, unless a device needs torch."""

from __future__ import annotations

import os
import re
import signal
import socket
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import diloco
from diloco._base.old_python import module_command
from diloco._base.patience import Patience
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.events import Ending, Outcome, Role, ending_of
from diloco._launcher.core.timeline import Timeline
from diloco._launcher.hosting.moving import is_marked
from diloco._launcher.node.tied import ended_by_sigint
from diloco._launcher.options import LaunchOptions, endpoints
from diloco._launcher.shell.child import Child
from diloco._launcher.sites.client import NEAR_S, SyncerClient
from diloco._launcher.sites.private import secrets_of
from diloco._launcher.state.timeline_files import enter_timeline
from diloco._launcher.state.writes import last_write

SYNCER_PROGRAM = Path(diloco.__file__).parent / "bin" / "diloco-syncer"
BORROWED_DEVICE = "cuda"
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


class StartError(Exception):
    def __init__(self, ending: Ending) -> None:
        self.ending = ending


class Ports(NamedTuple):
    syncer: int
    http: int = 0


def syncer_command(
    options: LaunchOptions,
    placement: Placement,
    index: int,
    ports: Ports,
    others: Sequence[Ports] = (),
    role: Role | None = None,
    timeline: str = "",
) -> list[str]:
    """Returns a shard's command. With the ports of all `others`, this shard's dashboard shows the whole run.

    Without a `role`, it is parked if another site has its newest weights.
    """
    role = role or Role(parked=is_marked(options.state_folders[index]))
    device = BORROWED_DEVICE if role.gpu else "" if role.parked else options.torch_device
    with_torch = [*module_command(), "diloco", "syncer", "--merge-device", device]
    command = with_torch if device else [str(SYNCER_PROGRAM)]
    if share := role.gpu:  # Beyond its share, torch raises an error, and the shard merges that round on the CPU.
        limit = f"SYNCER_GPU_SHARE={share.bytes / share.gpu.total:.6f}"
        command = ["env", f"CUDA_VISIBLE_DEVICES={share.gpu.uuid}", limit, *command]
    command += ["--merge-threads", str(placement.cores.of_shard)]
    command += ["--bind", f"{placement.bind}:{ports.syncer}", "--http", f"{options.http_host}:{ports.http}"]
    if options.http_public:
        command.append("--http-public")
    if others and all(other.http for other in others) and (options.http_public or not placement.shard_hosts):
        hosts = _hosts(options, placement, _LOOPBACK_OF.get(options.http_host, options.http_host))[1:]
        command += ["--http-shards", ",".join(f"{host}:{one.http}" for host, one in zip(hosts, others, strict=True))]
    command += ["--shard", f"{index}/{options.shards}", "--state-dir", str(options.state)]
    command += ["--parked"] if role.parked else ["--event-log", str(event_log(options, index))]
    if role.assignment:
        command += ["--moved-to", role.moved_to, "--host-key-file", str(host_key_file(options, role.assignment.site))]
    if index == 0:
        command += ["--http-record", str(options.directory.dashboard), "--http-run-dir", str(options.directory.path)]
    if not role.parked and (origin := options.directory.origin()):  # It is read only until the weights are stored.
        command += ["--from-snapshot", str(origin.folder)]
        if not options.keep_momentum:
            command.append("--clear-momentum")
    command += ["--key-file", str(secrets_of(placement.keys) / "syncer.secret")]
    command += ["--allow-list", str(placement.allow_list or placement.keys / "allowed")]
    if options.config:
        command += ["--config", options.config]
    command += [*flags_of_launch(options.site, timeline), *as_flags(options.settings)]
    elsewhere = placement.shard_hosts.get(index)
    return [*elsewhere.prefix, *ended_by_sigint(command)] if elsewhere and elsewhere.prefix else command


def flags_of_launch(first_site: str, timeline: str) -> list[str]:
    """Tells a shard that a launcher runs it. It takes the keys of all other sites than the first for invited ones."""
    return ["--launched", *(f"--{name}={one}" for name, one in [("site", first_site), ("timeline", timeline)] if one)]


def as_flags(settings: Mapping[str, str]) -> list[str]:
    return [word for name, value in settings.items() for word in (f"--{name.replace('_', '-')}", value)]


def host_key_file(options: LaunchOptions, site: str) -> Path:
    return secrets_of(options.keys) / f"host-{site}.public"


def event_log(options: LaunchOptions, index: int) -> Path:
    return Path(options.out, f"events-{index}.jsonl" if options.shards > 1 else "events.jsonl")


def _hosts(options: LaunchOptions, placement: Placement, here: str) -> list[str]:
    return [placement.shard_hosts[at].host if at in placement.shard_hosts else here for at in range(options.shards)]


def _wanted_ports(options: LaunchOptions, placement: Placement, index: int) -> Ports:
    return Ports(placement.ports[index] if placement.ports else 0, options.http_port and options.http_port + index)


def _endpoint_file(options: LaunchOptions, index: int) -> Path:
    return Path(options.out, f".endpoint-{index}")


class ShardProcesses:
    """The processes of the syncer. A shard that is restarted takes its first port again."""

    def __init__(self, options: LaunchOptions, placement: Placement) -> None:
        self._options, self._placement, self.timeline = options, placement, enter_timeline(options)

    def start(self) -> Generator[None, None, None]:
        """Starts all shards, and yields until they listen. Raises StartError."""
        options, placement, timeline = self._options, self._placement, self.timeline
        # Shard 0 serves the dashboard of the whole run, so it starts when the ports of the others are known.
        later, others = range(1, options.shards), []
        in_pods = {index for index, one in placement.shard_hosts.items() if one.prefix is None}
        rest = {index: start_shard(options, placement, index, (), timeline) for index in later if index not in in_pods}
        for index in later:
            if index in rest:
                others.append((yield from _ports(rest[index], _endpoint_file(options, index))))
            else:
                others.append(_wanted_ports(options, placement, index))
        self.children = [start_shard(options, placement, 0, others, timeline), *rest.values()]
        self._ports = ports = [(yield from _ports(self.children[0], _endpoint_file(options, 0))), *others]
        for index, child in enumerate(self.children):
            child.command = self._command(options, index)
        self.address = self._at(_hosts(options, placement, placement.host))  # for this site's learners
        public = options.listen if options.bind else self._at([host for host, _ in endpoints(options.listen)])
        self.public_address = public or self.address
        pages = _hosts(options, placement, socket.gethostname() if placement.host == "127.0.0.1" else placement.host)
        pages = pages if options.http_host in _LOOPBACK_OF else [options.http_host] * options.shards
        self.urls = [f"http://{host}:{one.http}/" for host, one in zip(pages, ports, strict=True) if one.http]
        here = "127.0.0.1" if placement.bind in _LOOPBACK_OF else placement.bind
        key_file = secrets_of(placement.keys) / "operator.secret"
        self.client = SyncerClient(self._at(_hosts(options, placement, here)), key_file, NEAR_S)

    def _at(self, hosts: list[str]) -> str:
        return ",".join(f"{host}:{one.syncer}" for host, one in zip(hosts, self._ports, strict=False))

    def _command(self, options: LaunchOptions, index: int, role: Role | None = None) -> list[str]:
        others = () if index else self._ports[1:]
        return syncer_command(options, self._placement, index, self._ports[index], others, role, self.timeline.name)

    def assign(self, index: int, role: Role) -> None:
        self.children[index].command = self._command(self._options, index, role)
        self.client.poller.forget(index)

    def move(self, index: int, out: Path) -> None:
        """Makes a shard keep its state and its event log there, from its next start on."""
        self.children[index].command = self._command(replace(self._options, out=str(out)), index)

    def stop(self) -> None:
        """Lets them store their weights after an error of the launcher itself. Otherwise they have ended already."""
        patience, run = Patience(self._options.save_s), self._options.directory
        for child in self.children:
            child.terminate()
        while any(child.returncode is None for child in self.children):
            if not patience.lasts(time.monotonic(), last_write(run)):
                return
            time.sleep(0.02)


def start_shard(
    options: LaunchOptions, placement: Placement, index: int, others: Sequence[Ports], timeline: Timeline
) -> Child:
    _endpoint_file(options, index).unlink(missing_ok=True)
    name, ports = options.shard_names[index], _wanted_ports(options, placement, index)
    # Only this first start writes its ports to a file. A later one keeps them, and must succeed on a full disk too.
    command = syncer_command(options, placement, index, ports, others, timeline=timeline.name)
    command += ["--endpoint-file", str(_endpoint_file(options, index))]
    variables = os.environ | {"OMP_NUM_THREADS": str(placement.cores.of_shard)}
    if timeline.awaits_weights:
        variables["DILOCO_AWAIT_WEIGHTS"] = "1"
    if placement.shard_gpus:
        variables["CUDA_VISIBLE_DEVICES"] = placement.shard_gpus[index]
    # A preemption sends SIGTERM to every process, and the shard must outlast the learners' delivery.
    child = Child(name, command, variables, options.log(name), signal.SIGINT)
    child.start()
    return child


def _ports(child: Child, file: Path) -> Generator[None, None, Ports]:
    while not file.exists():
        if (code := child.returncode) is not None:
            outcome, said, *_ = ending_of(code)
            said = re.sub(r"(?m)^diloco.syncer: error: ", "", child.last_output()) or f"it {said}"
            outcome, status = (Outcome.REFUSED, 2) if code == 2 else (outcome if code else Outcome.KILLED, 1)
            raise StartError(Ending(outcome, f"the syncer did not start: {said}", status))
        yield
    syncer, http = (urlsplit(path.read_text().strip()).port for path in (file, Path(f"{file}.http")))
    assert syncer and http
    return Ports(syncer, http)
