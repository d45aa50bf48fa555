"""What the shell does at a joined site for the shards that it hosts."""

from __future__ import annotations

import os
import shutil
import signal
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from diloco._base import shard_status
from diloco._base.config import setting_names
from diloco._base.light import light
from diloco._C_light import Assignment, ShardConfig
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.events import Observation, Role
from diloco._launcher.core.view import View
from diloco._launcher.hosting import spare_folders
from diloco._launcher.hosting.moving import HOSTED_LOG, copy_shard
from diloco._launcher.options import LaunchOptions, endpoints, is_loopback
from diloco._launcher.shell.child import Child
from diloco._launcher.shell.shards import SYNCER_PROGRAM, as_flags, flags_of_launch
from diloco._launcher.shell.tasks import Task, cancellable
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.private import secrets_of, write_private


@dataclass
class _Process:
    child: Child
    role: Role
    place: int  # in `hosts_at`
    flags: list[str]  # which name the timeline in which it got its role
    endpoint_file: Path | None = None


class HostShell:
    """Keeps each assignment's files in OUT/hosted/NAME, and gives each process one of the site's addresses."""

    def __init__(self, options: LaunchOptions, placement: Placement, client: SyncerClient) -> None:
        self._options, self._placement, self._client = options, placement, client
        self._addresses = shard_status.addresses(client.address)
        self._home, self._secrets = options.directory.hosted, secrets_of(options.keys)
        self._config, self._timeline = ShardConfig(), ""
        self._processes: dict[Assignment, _Process] = {}

    def add_to(self, seen: Observation) -> Observation:
        """Completes an observation. It also keeps the shards' allow-list as current as the first site's."""
        view = seen.answer if isinstance(seen.answer, View) else View()
        if self._options.hosts_at and view.placement and (config := view.placement.config):
            with suppress(OSError):
                if config.allow_list != self._config.allow_list:
                    write_private(self._secrets / "hosted.allowed", config.allow_list)
                self._config, self._timeline = config, view.timeline
        held = []
        for manifest in self._home.glob("*/shard-*/manifest*.json"):
            with suppress(ValueError):
                held.append(light.assignment_named(manifest.parents[1].name))
        listening = {one.child.name: address for one in self._processes.values() if (address := self._address_of(one))}
        return seen._replace(held=held, listening=listening)

    def copy(self, assignment: Assignment) -> Task:
        for other in self._home.glob(f"*.{assignment.shard}.*"):  # of copies that were never finished
            if other.name != str(assignment):
                shutil.rmtree(other, ignore_errors=True)
        source = self._addresses[assignment.shard], self._client.keys
        return cancellable(lambda look: copy_shard(*source, self._folder(assignment), look))

    def drop(self, assignment: Assignment) -> None:
        self._processes.pop(assignment, None)
        spare_folders.drop(assignment)
        shutil.rmtree(self._home / str(assignment), ignore_errors=True)
        with suppress(OSError):
            self._home.rmdir()

    def close(self) -> None:
        for assignment, process in self._processes.items():
            if process.endpoint_file:
                process.endpoint_file.unlink(missing_ok=True)
            spare_folders.drop(assignment, only_empty=True)

    def child(self, role: Role) -> Child:
        """Returns a shard's next process, which gets its command from prepare()."""
        assert role.assignment
        name, earlier = f"syncer-{role.assignment.shard}", self._processes.get(role.assignment)
        taken = {one.place for one in self._processes.values()}
        place = earlier.place if earlier else min(set(range(len(taken) + 1)) - taken)
        variables = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
        child = Child(name, [], variables, self._options.log(name), signal.SIGINT)
        flags = flags_of_launch(self._config.first_site, self._timeline)
        self._processes[role.assignment] = _Process(child, role, place, flags)
        return child

    def prepare(self, name: str) -> None:
        """Points a shard's next process to its newest weights. Its key is this site's, and never the syncer's."""
        for assignment, process in self._processes.items():
            if process.child.name == name:
                self._prepare(assignment, process)

    def _prepare(self, assignment: Assignment, process: _Process) -> None:
        state = spare_folders.newest(assignment, self._home / str(assignment))
        spare = spare_folders.make(assignment, state)
        process.endpoint_file = [state, *spare][-1] / "endpoint"  # A full disk would not take it.
        process.endpoint_file.unlink(missing_ok=True)
        command = [str(SYNCER_PROGRAM), "--shard", f"{assignment.shard}/{len(self._addresses)}", *process.flags]
        command += ["--bind", self._bind(process), "--merge-threads", str(self._placement.cores.of_shard)]
        command += ["--state-dir", str(state), "--endpoint-file", str(process.endpoint_file)]
        command += ["--key-file", str(self._secrets / "learner.secret")]
        command += ["--allow-list", str(self._secrets / "hosted.allowed")]
        # The first site must not choose other options of a program at this site.
        command += as_flags({name: value for name, value in self._config.settings if name in setting_names()})
        if process.role.parked:
            command.append("--parked")
        else:
            command += [f"--hosted={assignment}", "--event-log", str(self._folder(assignment) / HOSTED_LOG)]
            command += [f"--spare-dir={folder}" for folder in spare if folder != state]
        process.child.command = command

    def _folder(self, assignment: Assignment) -> Path:
        return self._home / str(assignment) / f"shard-{assignment.shard}-of-{len(self._addresses)}"

    def _bind(self, process: _Process) -> str:
        options = self._options
        host, port = _place(options.hosts_bind or options.hosts_at, process)
        everywhere = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"  # The public address may be a router's.
        return f"{host if options.hosts_bind or is_loopback(host) else everywhere}:{port}"

    def _address_of(self, process: _Process) -> str:
        """Returns the address at which the other sites reach the shard, or "" while it does not listen."""
        host, port = _place(self._options.hosts_at, process)
        with suppress(OSError, ValueError):
            if process.endpoint_file:
                bound = urlsplit(process.endpoint_file.read_text().strip()).port
                return f"{host}:{port or bound}"
        return ""


def _place(addresses: list[str], process: _Process) -> tuple[str, int]:
    return endpoints(addresses[process.place % len(addresses)])[0]
