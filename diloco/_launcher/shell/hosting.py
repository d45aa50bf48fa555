"""What the shell does at a joined site for the shards that it hosts."""

from __future__ import annotations

import os
import shutil
import signal
import socket
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from diloco._base import shard_status
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.events import Observation, Role
from diloco._launcher.core.posts import Term
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions, endpoints, is_loopback
from diloco._launcher.shell.child import Child
from diloco._launcher.shell.shards import SYNCER_PROGRAM, as_flags
from diloco._launcher.shell.tasks import Task, cancellable
from diloco._launcher.sites.charter import Charter
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.private import secrets_of, write_private
from diloco._launcher.state import spare_folders
from diloco._launcher.state.moving import HOSTED_LOG, copy_shard


class HostedShards:
    """Keeps each term's files in OUT/hosted/TERM, and gives each shard's process one of the site's addresses."""

    def __init__(self, options: LaunchOptions, placement: Placement, client: SyncerClient) -> None:
        self._options, self._placement, self._client = options, placement, client
        self._addresses = shard_status.addresses(client.address)
        self._home, self._secrets = options.directory.hosted, secrets_of(options.keys)
        self._charter, self._timeline = Charter({}, "", ""), ""
        self._terms: dict[str, Term] = {}  # by the name of its process
        self._processes: dict[Term, tuple[Child, Role]] = {}
        self._endpoint_files: dict[Term, Path] = {}
        self._places: dict[Term, int] = {}  # in `hosts_at`

    def add_to(self, seen: Observation) -> Observation:
        """Completes an observation. It also keeps the shards' allow-list as current as the first site's."""
        if isinstance(view := seen.answer, View) and view.roster and view.roster.charter and self._options.hosts_at:
            with suppress(OSError):
                if (charter := Charter.parse(view.roster.charter)).allowed != self._charter.allowed:
                    write_private(self._secrets / "hosted.allowed", charter.allowed)
                self._charter, self._timeline = charter, view.timeline
        held = []
        for manifest in self._home.glob("*/shard-*/manifest*.json"):
            with suppress(ValueError):
                held.append(Term.parse(manifest.parents[1].name))
        listening = {name: address for name, term in self._terms.items() if (address := self._address_of(term))}
        return seen._replace(held=held, listening=listening)

    def copy(self, term: Term) -> Task:
        for other in self._home.glob(f"*.{term.shard}.*"):  # of copies that were never finished
            if other.name != str(term):
                shutil.rmtree(other, ignore_errors=True)
        source = self._addresses[term.shard], self._client.keys
        return cancellable(lambda look: copy_shard(*source, self._folder(term), look))

    def drop(self, term: Term) -> None:
        self._terms = {name: one for name, one in self._terms.items() if one != term}
        for table in (self._places, self._processes, self._endpoint_files):
            table.pop(term, None)
        spare_folders.drop(term)
        shutil.rmtree(self._home / str(term), ignore_errors=True)
        with suppress(OSError):
            self._home.rmdir()

    def close(self) -> None:
        for term, file in self._endpoint_files.items():
            file.unlink(missing_ok=True)
            spare_folders.drop(term, only_empty=True)

    def child(self, role: Role) -> Child:
        """Returns a shard's next process, which gets its command from prepare()."""
        assert role.term
        term, name = role.term, f"syncer-{role.term.shard}"
        self._terms[name] = term
        self._places.setdefault(term, min(set(range(len(self._places) + 1)) - set(self._places.values())))
        variables = {name: value for name, value in os.environ.items() if not name.startswith("DILOCO_")}
        variables |= {"DILOCO_LAUNCHED": "1", "DILOCO_TIMELINE": self._timeline, "DILOCO_SITE": self._charter.site}
        self._processes[term] = Child(name, [], variables, self._options.log(name), signal.SIGINT), role
        return self._processes[term][0]

    def prepare(self, name: str) -> None:
        """Points a shard's next process to its newest weights. Its key is this site's, and never the syncer's."""
        if not (term := self._terms.get(name)):
            return
        child, role = self._processes[term]
        state = spare_folders.newest(term, self._home / str(term))
        spare = spare_folders.make(term, state)
        endpoint_file = self._endpoint_files[term] = [state, *spare][-1] / "endpoint"  # A full disk would not take it.
        endpoint_file.unlink(missing_ok=True)
        command = [str(SYNCER_PROGRAM), "--shard", f"{term.shard}/{len(self._addresses)}", "--bind", self._bind(term)]
        command += ["--state-dir", str(state), "--endpoint-file", str(endpoint_file)]
        command += ["--key-file", str(self._secrets / "learner.secret")]
        command += ["--allow-list", str(self._secrets / "hosted.allowed")]
        command += ["--merge-threads", str(self._placement.cores.of_shard), *as_flags(self._charter.settings)]
        if role.parked:
            command.append("--parked")
        else:
            command += ["--hosted", str(term), "--event-log", str(self._folder(term) / HOSTED_LOG)]
            command += [f"--spare-dir={folder}" for folder in spare if folder != state]
        child.command = command

    def _folder(self, term: Term) -> Path:
        return self._home / str(term) / f"shard-{term.shard}-of-{len(self._addresses)}"

    def _place(self, addresses: list[str], term: Term) -> tuple[str, int]:
        return endpoints(addresses[self._places[term] % len(addresses)])[0]

    def _bind(self, term: Term) -> str:
        options = self._options
        host, port = self._place(options.hosts_bind or options.hosts_at, term)
        everywhere = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"  # The public address may be a router's.
        return f"{host if options.hosts_bind or is_loopback(host) else everywhere}:{port}"

    def _address_of(self, term: Term) -> str:
        """Returns the address at which the other sites reach the shard, or "" while it does not listen."""
        host, port = self._place(self._options.hosts_at, term)
        with suppress(OSError, ValueError, KeyError):
            bound = urlsplit(self._endpoint_files[term].read_text().strip()).port
            return f"{host}:{port or bound}"
        return ""
