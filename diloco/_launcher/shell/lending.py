"""What the shell does at the first site for the shards that other sites host."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from diloco._base.interruptible import started
from diloco._launcher.core.events import Observation
from diloco._launcher.core.posts import Term
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import event_log, host_key_file
from diloco._launcher.shell.tasks import Task, cancellable, in_thread
from diloco._launcher.sites.admission import hosts_in
from diloco._launcher.sites.charter import Charter
from diloco._launcher.sites.keys import read_public
from diloco._launcher.sites.private import secrets_of, write_private
from diloco._launcher.state import lost_shard, moving


class LentShards:
    """Reads the operator's consent, and copies from the hosts. A host proves who it is with its invitation's key."""

    def __init__(self, options: LaunchOptions) -> None:
        self._options, self._folders = options, options.state_folders
        self._hosts: Mapping[str, str] = {}
        self._charter = ""

    def add_to(self, seen: Observation, timeline: str, *, shards_move: bool) -> Observation:
        options = self._options
        with suppress(OSError):
            allowed = (options.keys / "allowed").read_text()
            hosts = hosts_in(allowed)
            for site, key in hosts.items() - self._hosts.items():
                write_private(host_key_file(options, site), f"{key} {site}\n")
            # A parked shard asks its host for the status with the syncer's key.
            allowed += f"\n{read_public(options.keys / 'syncer.public')} @operator\n" if hosts else ""
            self._hosts, self._charter = hosts, Charter(options.given_settings, allowed, options.site).text()
            if hosts:
                lost_shard.ask_for_copy(options, timeline)
        kept = lost_shard.copied_steps(options) if shards_move else {}
        return seen._replace(hosts=sorted(self._hosts), charter=self._charter, kept=kept)

    def close(self) -> None:
        """Drops this site's own copy of the weights, if its shards have them all."""
        if not any(map(moving.is_marked, self._folders)):
            lost_shard.drop_copy(self._options)

    def marked(self) -> list[Term]:
        return list(filter(None, map(moving.marked, self._folders)))

    def mark(self, term: Term) -> None:
        moving.mark(self._folders[term.shard], term)

    def unmark(self, term: Term) -> None:
        moving.unmark(self._folders[term.shard])

    def copy_log(self, term: Term, address: str) -> Task:
        """Appends the host's new events to the shard's log here. A cancelled copy appends nothing."""
        folder = self._folders[term.shard]
        reading = started(partial(moving.read_new_events, address, self._keys(term), folder))
        while not reading.done():
            yield
        moving.append_events(reading.result(), folder, event_log(self._options, term.shard))

    def fetch(self, term: Term, address: str) -> Task:
        with suppress(OSError):  # The weights matter more than the log.
            yield from self.copy_log(term, address)
        yield from cancellable(partial(moving.copy_shard, address, self._keys(term), self._folders[term.shard]))
        self._log_return(term)

    def restore(self, term: Term) -> Task:
        yield from in_thread(partial(lost_shard.restore_shard, self._options, term.shard))
        self._log_return(term)

    def _log_return(self, term: Term) -> None:
        with suppress(OSError, ValueError, LookupError):  # Only the audit needs it.
            moving.log_return(self._folders[term.shard], event_log(self._options, term.shard))

    def _keys(self, term: Term) -> tuple[str, str]:
        own = Path(secrets_of(self._options.keys), "operator.secret")
        return str(own), str(host_key_file(self._options, term.site))
