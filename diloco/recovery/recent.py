"""Keeps the small `own` objects of a launched learner once in every sync, so that a kill sets them back no further."""

from __future__ import annotations

import base64
import threading
import zlib
from contextlib import suppress
from pathlib import Path

from diloco._learner.context import LearnerContext
from diloco._synced import write_synced
from diloco.recovery.parcel import as_bytes, pack, unpack
from diloco.recovery.positions import KeptPosition
from diloco.recovery.stored import load_states

_MOST_BYTES = 1 << 20  # of one object on one rank
_MOST_STEPS = 16


class RecentState:
    """All ranks use it together. Rank 0 writes one file, so that their states are of the same step."""

    def __init__(self, learner: LearnerContext, folder: Path) -> None:
        self._learner, self._file = learner, folder / f"{learner.learner_id}.recent.safetensors"
        self._names = [name for name, one in learner.state.own.items() if not isinstance(one, KeptPosition)]
        self._every = 0 if learner.on_all_ranks([not self._names])[0] else learner.of_leader(self._interval)
        self._writer: threading.Thread | None = None
        self._adopted, self._warned = 0, False

    def restore(self) -> set[str]:
        """Returns the names of the objects that it had."""
        learner = self._learner
        ranks = learner.of_leader(self._read) if self._every else []
        if len(ranks) != learner.ranks:
            return set()
        texts = {name: text for name, text in ranks[learner.rank].items() if name in self._names}
        states = {name: unpack(zlib.decompress(base64.b64decode(text))) for name, text in texts.items()}
        load_states(learner, states, "its last sync", insist=False)
        return set(states)

    def after_step(self) -> None:
        """Steps that no new weights have followed may be lost with the process, so their state is not kept."""
        learner = self._learner
        if not self._every or learner.steps % self._every or learner.weights.replays:
            return
        own = {name: text for name in self._names if (text := self._text_of(name))}
        ranks = learner.gather(own)
        self._names, self._every = list(own), self._every if any(ranks) else 0
        is_busy, adopted = self._writer and self._writer.is_alive(), learner.native.anchor_changes()
        if learner.rank == 0 and not is_busy and adopted != self._adopted:
            self._writer, self._adopted = threading.Thread(target=self._write, args=[as_bytes(pack(ranks))]), adopted
            self._writer.start()

    def drop(self) -> None:
        """A later state has been stored."""
        if self._writer:
            self._writer.join()
        with suppress(OSError):
            self._file.unlink()

    def _interval(self) -> int:
        with suppress(ConnectionError, ValueError):
            return min(_MOST_STEPS, int(self._learner.status()["settings"]["sync_every"]))
        return _MOST_STEPS

    def _text_of(self, name: str) -> str:
        with suppress(Exception):  # The snapshots and the stop report a state_dict() that fails.
            if len(parcel := pack(self._learner.state.own[name].state_dict())) <= _MOST_BYTES:
                return base64.b64encode(zlib.compress(as_bytes(parcel), 1)).decode()
        return ""

    def _read(self) -> list[dict[str, str]]:
        try:
            ranks: list[dict[str, str]] = unpack(self._file) if self._file.exists() else []
            for text in (text for own in ranks for text in own.values()):
                zlib.decompress(base64.b64decode(text))  # This verifies its checksum.
        except (ValueError, zlib.error) as error:
            self._learner.warn("state-not-restored", f"'{self._file}' is damaged, and is not used: {error}")
            return []
        return ranks

    def _write(self, parcel: bytes) -> None:
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            write_synced(draft := self._file.with_suffix(".new"), [parcel])
            draft.replace(self._file)
        except OSError as error:
            if not self._warned:
                self._warned = True
                self._learner.warn("state-not-kept", f"its own objects are not kept for a restart: {error}")
