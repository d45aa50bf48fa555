"""A launcher's requests to the syncer of its run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import diloco
from diloco._shards import Status

NEAR_S, FAR_S = 2.0, 10.0  # for an answer from this site, and from another


class Line:
    def __init__(self, address: str, key_file: Path | None, answer_s: float = NEAR_S) -> None:
        self._dialled, self._answer_s = address, answer_s
        self._keys: dict[str, Any] = {
            "key_file": key_file or "",
            "syncer_key_file": key_file.with_name("syncer.public") if key_file else "",
        }

    @property
    def arguments(self) -> list[str]:
        """With these, a command of diloco reaches the syncer with the same key."""
        return [*(f"--{name.replace('_', '-')}={file}" for name, file in self._keys.items()), self._dialled]

    def snapshot(self, folder: Path) -> None:
        diloco.snapshot(self._dialled, folder, **self._keys)

    def status(self, timeout_s: float = 0.0) -> Status:
        """ConnectionError if no shard answers. ValueError for the moment in which shards know different learners."""
        return diloco.status(self._dialled, timeout_s or self._answer_s, **self._keys)

    def drain(self, learner: str, within_s: float) -> bool:
        """Whether the learner was asked to deliver its work and leave."""
        return self._order("drain", learner, within_s=within_s)

    def pause(self, *, final: bool) -> bool:
        """Whether no further round opens. With `final`, the status tells all sites to fetch the model."""
        return self._order("pause", order_id="final" if final else "")

    def _order(self, order: str, learner: str = "", **details: Any) -> bool:
        try:
            diloco.ctl(self._dialled, order, learner, timeout_s=self._answer_s, **details, **self._keys)
        except (ConnectionError, ValueError):  # the learner has just left, or the syncer is being restarted
            return False
        return True


def timeline_of(status: Status) -> str:
    """It changes when a run with --listen goes back to a snapshot or begins anew. Other runs have none."""
    return str(status.get("sites", {}).get("timeline", ""))


def is_final(status: Status) -> bool:
    return bool(status.get("sites", {}).get("final"))


def connected(status: Status) -> list[Status]:
    return [row for row in status["learners"] if row["state"] != "gone"]
