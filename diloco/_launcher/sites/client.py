"""A launcher's requests to the syncer of its run."""

from __future__ import annotations

import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import diloco
from diloco._base import config, shard_status
from diloco._base.light import light
from diloco._base.shard_status import Status
from diloco._launcher.core.events import Command, Silence
from diloco._launcher.core.view import NO_LABEL
from diloco._launcher.sites.proxy import RefusedError, stored_proxy
from diloco._launcher.sites.tunnel import Tunnel

NEAR_S, FAR_S = 2.0, 10.0  # for an answer from this site, and from another


class SyncerClient:
    """Talks to the syncer. With an empty `key_file` it uses no keys, and with None those of the environment."""

    def __init__(self, address: str, key_file: Path | str | None, answer_s: float = FAR_S, proxy: str = "") -> None:
        self._usual_s = self._answer_s = answer_s
        self.keys = config.key_files(key_file, key_file and Path(key_file).with_name("syncer.public"))
        self.key_files: dict[str, Any] = dict(zip(("key_file", "syncer_key_file"), self.keys, strict=True))
        self.tunnel = Tunnel(address, stored_proxy(proxy, Path(self.keys[0]).parent) if proxy else None)
        self.address = self.tunnel.address

    @property
    def arguments(self) -> list[str]:
        """The arguments with which a command of diloco reaches the syncer with the same key."""
        return [*(f"--{name.replace('_', '-')}={file}" for name, file in self.key_files.items()), self.address]

    def status(self) -> Status | Silence:
        """Returns the status, which is `paused` only if all shards are. After a missed answer it waits longer."""
        timeout_s, self._answer_s = self._answer_s, FAR_S
        try:
            answers = shard_status.ask(self.address, timeout_s, self.keys, need_all=False)
        except (
            ConnectionError,
            ValueError,
        ) as error:  # ValueError for a moment in which shards know different learners
            if isinstance(of_proxy := self.tunnel.error, RefusedError):
                return Silence("proxy-refused", str(of_proxy))
            return Silence(getattr(error, "code", "no-answer"), self.tunnel.with_real_addresses(str(of_proxy or error)))
        if all(answer.status for answer in answers):
            self._answer_s = self._usual_s
        return shard_status.joined(answers) | {"paused": all(answer.status.get("paused", True) for answer in answers)}

    def send(self, command: Command, within_s: float) -> bool:
        """Whether it was carried out. A shard that is away does not keep it from the others."""
        if command.verb == "drain":
            with suppress(ConnectionError, ValueError):
                diloco.ctl(self.address, "drain", command.subject, within_s=within_s, timeout_s=FAR_S, **self.key_files)
                return True
            return False
        details, obeyed = {"weights": command.subject or NO_LABEL} if command.verb == "confirm" else {}, True
        for shard in shard_status.addresses(self.address):
            try:
                light.give_order(shard, command.verb, details, "", within_s, uuid.uuid4().hex[:16], FAR_S, self.keys)
            except (ConnectionError, ValueError):
                obeyed = False
        return obeyed
