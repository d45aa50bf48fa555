"""A launcher's requests to the syncer of its run."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from diloco._base import config, run_state, shard_status
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._base.run_state import RunState
from diloco._base.shard_status import Status
from diloco._C_light import Order, ShardLease, SiteMessage
from diloco._launcher.core.events import Command, Silence
from diloco._launcher.core.view import View, view_of
from diloco._launcher.sites.polling import Poller
from diloco._launcher.sites.proxy import RefusedError, stored_proxy
from diloco._launcher.sites.tunnel import Tunnel

NEAR_S, FAR_S = 2.0, 10.0  # for an answer from this site, and from another


class SyncerClient:
    """Talks to the syncer. Without a `key_file` it uses the keys of the environment."""

    _IS_DISTANT = False

    def __init__(self, address: str, key_file: Path | str | None, answer_s: float = FAR_S, proxy: str = "") -> None:
        self._usual_s = self._answer_s = answer_s
        self.keys = config.key_files(key_file, key_file and Path(key_file).with_name("syncer.public"))
        self.key_files: dict[str, Any] = dict(zip(("key_file", "syncer_key_file"), self.keys, strict=True))
        self.tunnel = Tunnel(address, stored_proxy(proxy, Path(self.keys[0]).parent) if proxy else None)
        self.address = self.tunnel.address
        self.poller = Poller(self.address, self.keys, is_distant=self._IS_DISTANT)

    @property
    def arguments(self) -> list[str]:
        """The arguments with which a command of diloco reaches the syncer with the same key."""
        return [*(f"--{name.replace('_', '-')}={file}" for name, file in self.key_files.items()), self.address]

    def view(self, reuse_s: float = 0.0) -> View | Silence:
        """Asks for the run's state. After a missed answer it waits longer.

        The part of a distant shard may be up to `reuse_s` old, while nothing happens in the run.
        """
        timeout_s, self._answer_s = self._answer_s, FAR_S
        try:
            view = view_of(self.poller.ask(timeout_s, reuse_s))
        except (ConnectionError, ValueError) as error:
            return self._silence(error)
        if not view.silent:
            self._answer_s = self._usual_s
        return view

    def in_detail(self) -> RunState | Silence:
        """Asks all shards for their state with its details."""
        try:
            return run_state.ask(self.address, FAR_S, self.keys, need_all=True, in_detail=True)
        except (ConnectionError, ValueError) as error:
            return self._silence(error)

    def status(self, *, of_all: bool = True) -> Status | Silence:
        """Asks the shards of the last view for their whole status, in order to show it.

        Without `of_all`, distant parts may be old.
        """
        if not self.poller.last and isinstance(silence := self.view(), Silence):
            return silence
        assert self.poller.last
        try:
            return shard_status.joined(self.poller.statuses(self.poller.last, self._answer_s, of_all=of_all))
        except (ConnectionError, ValueError) as error:  # For a moment, shards may know different learners.
            return self._silence(error)

    def command(self, command: Command, drain_s: float) -> bool:
        """Returns whether it was carried out. One shard drains a learner, which then tells the others itself."""
        shards = self._shards()
        if command.order is Order.DRAIN and self.poller.last:
            seen = ((one.shard, learner) for one in self.poller.last.shards for learner in one.learners)
            shards = [shards[at] for at, one in seen if one.id == command.learner and one.connected][:1]
        return bool(shards) and _all_succeed(
            partial(light.give_order, shard, command.order, {}, command.learner, drain_s, "", FAR_S, self.keys)
            for shard in shards
        )

    def send(self, message: SiteMessage) -> bool:
        """Returns whether it has arrived. Every shard gets a confirmation, and only the first the other messages."""
        shards = self._shards()[: None if message.confirmation else 1]
        return _all_succeed(partial(light.send_site_message, shard, message, FAR_S, self.keys) for shard in shards)

    def grant(self, lease: ShardLease) -> None:
        """Sends it without waiting. The next view shows whether it has arrived."""
        shard = self._shards()[lease.assignment.shard]
        started(partial(_succeeds, partial(light.send_site_message, shard, SiteMessage(lease=lease), FAR_S, self.keys)))

    def _shards(self) -> list[str]:
        return shard_status.addresses(self.address)

    def _silence(self, error: Exception) -> Silence:
        if isinstance(of_proxy := self.tunnel.error, RefusedError):
            return Silence("proxy-refused", str(of_proxy))
        return Silence(getattr(error, "code", "no-answer"), self.tunnel.with_real_addresses(str(of_proxy or error)))


def _all_succeed(requests: Iterable[Callable[[], object]]) -> bool:
    """Makes all at once, so that a shard which is away does not delay the others."""
    calls = [started(partial(_succeeds, request)) for request in requests]
    return all([result_of(call) for call in calls])


def _succeeds(request: Callable[[], object]) -> bool:
    with suppress(ConnectionError, ValueError):
        request()
        return True
    return False
