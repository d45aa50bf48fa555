"""A launcher's requests to the syncer of its run."""

from __future__ import annotations

import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import diloco
from diloco._base import config, shard_status
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._base.shard_status import Status
from diloco._launcher.core.events import Command, Permit, Silence
from diloco._launcher.core.view import NO_LABEL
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

    def status(self, reuse_s: float = 0.0) -> Status | Silence:
        """Returns the status, which is `paused` only if all shards are. After a missed answer it waits longer.

        The part of a distant shard may be up to `reuse_s` old, while nothing happens in the run.
        """
        timeout_s, self._answer_s = self._answer_s, FAR_S
        try:
            answers = self.poller.ask(timeout_s, reuse_s)
        except (
            ConnectionError,
            ValueError,
        ) as error:  # ValueError for a moment in which shards know different learners
            if isinstance(of_proxy := self.tunnel.error, RefusedError):
                return Silence("proxy-refused", str(of_proxy))
            return Silence(getattr(error, "code", "no-answer"), self.tunnel.with_real_addresses(str(of_proxy or error)))
        if all(answer.status for answer in answers):
            self._answer_s = self._usual_s
        status = shard_status.joined(answers)
        for row, answer in zip(status.get("shards", ()), answers, strict=False):
            row["status"] = answer.status
        return status | {"paused": all(answer.status.get("paused", True) for answer in answers)}

    def send(self, command: Command, within_s: float) -> bool:
        """Whether it was carried out. A shard that is away does not keep it from the others."""
        if command.verb == "drain":
            with suppress(ConnectionError, ValueError):
                diloco.ctl(self.address, "drain", command.subject, within_s=within_s, timeout_s=FAR_S, **self.key_files)
                return True
            return False
        shards = shard_status.addresses(self.address)
        if command.verb == "post":
            return self._give(shards[0], "post", {"text": command.subject}, 0.0)
        details = {"weights": command.subject or NO_LABEL} if command.verb == "confirm" else {}
        orders = [started(partial(self._give, shard, command.verb, details, within_s)) for shard in shards]
        return all([result_of(order) for order in orders])

    def permit(self, permit: Permit) -> None:
        """Sends it without waiting. The next status shows whether it has arrived."""
        shard = shard_status.addresses(self.address)[permit.term.shard]
        started(partial(self._give, shard, "permit", {"text": str(permit.term)}, permit.until))

    def _give(self, shard: str, verb: str, details: dict[str, str], within_s: float) -> bool:
        with suppress(ConnectionError, ValueError):
            light.give_order(shard, verb, details, "", within_s, uuid.uuid4().hex[:16], FAR_S, self.keys)
            return True
        return False
