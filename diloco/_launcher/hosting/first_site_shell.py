"""What the shell does at the first site for the shards that other sites host."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from diloco._base.interruptible import started
from diloco._C_light import Assignment, SettingValue, ShardConfig
from diloco._launcher.core.events import Observation
from diloco._launcher.hosting import lost_shard, moving
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import event_log, host_key_file
from diloco._launcher.shell.tasks import Task, cancellable, in_thread
from diloco._launcher.sites.admission import hosts_in
from diloco._launcher.sites.keys import read_public
from diloco._launcher.sites.private import secrets_of, write_private


class FirstSiteShell:
    """Reads the operator's consent, and copies from the hosts. A host proves who it is with its invitation's key."""

    def __init__(self, options: LaunchOptions) -> None:
        self._options, self._folders = options, options.state_folders
        self._hosts: Mapping[str, str] = {}
        self._config: ShardConfig | None = None

    def add_to(self, seen: Observation, timeline: str, *, shards_move: bool) -> Observation:
        options = self._options
        with suppress(OSError):
            allowed = (options.keys / "allowed").read_text()
            hosts = hosts_in(allowed)
            for site, key in hosts.items() - self._hosts.items():
                write_private(host_key_file(options, site), f"{key} {site}\n")
            # A parked shard asks its host for the status with the syncer's key.
            allowed += f"\n{read_public(options.keys / 'syncer.public')} @operator\n" if hosts else ""
            settings = tuple(SettingValue(*one) for one in options.given_settings.items())
            self._hosts, self._config = hosts, ShardConfig(settings, allowed, options.site)
            if hosts:
                lost_shard.ask_for_copy(options, timeline)
        kept = lost_shard.copied_steps(options) if shards_move else {}
        return seen._replace(hosts=sorted(self._hosts), shard_config=self._config, kept=kept)

    def close(self) -> None:
        """Drops this site's own copy of the weights, if its shards have them all."""
        if not any(map(moving.is_marked, self._folders)):
            lost_shard.drop_copy(self._options)

    def marked(self) -> list[Assignment]:
        return list(filter(None, map(moving.marked, self._folders)))

    def mark(self, assignment: Assignment) -> None:
        moving.mark(self._folders[assignment.shard], assignment)

    def unmark(self, assignment: Assignment) -> None:
        moving.unmark(self._folders[assignment.shard])

    def copy_log(self, assignment: Assignment, address: str) -> Task:
        """Appends the host's new events to the shard's log here. A cancelled copy appends nothing."""
        folder = self._folders[assignment.shard]
        reading = started(partial(moving.read_new_events, address, self._keys(assignment), folder))
        while not reading.done():
            yield
        moving.append_events(reading.result(), folder, event_log(self._options, assignment.shard))

    def fetch(self, assignment: Assignment, address: str) -> Task:
        with suppress(OSError):  # The weights matter more than the log.
            yield from self.copy_log(assignment, address)
        folder = self._folders[assignment.shard]
        yield from cancellable(partial(moving.copy_shard, address, self._keys(assignment), folder))
        self._log_return(assignment)

    def restore(self, assignment: Assignment) -> Task:
        yield from in_thread(partial(lost_shard.restore_shard, self._options, assignment.shard))
        self._log_return(assignment)

    def _log_return(self, assignment: Assignment) -> None:
        with suppress(OSError, ValueError, LookupError):  # Only the audit needs it.
            moving.log_return(self._folders[assignment.shard], event_log(self._options, assignment.shard))

    def _keys(self, assignment: Assignment) -> tuple[str, str]:
        own = Path(secrets_of(self._options.keys), "operator.secret")
        return str(own), str(host_key_file(self._options, assignment.site))
