"""Follows the transfers that a learner waits for: its first weights, and its last updates."""

from __future__ import annotations

import math
import threading
import time
from typing import Any

from diloco._base.display.waiting import WaitLine
from diloco._base.light import light
from diloco._base.patience import PAUSE_S, Patience
from diloco._base.rank_reports import Event, report
from diloco._learner.parts.session import Session

_LOOK_S = 0.5
_HEARTBEAT_BYTES_PER_S = 8192  # An idle connection to a shard stays below this.
_LEAVING_S, _AT_EXIT_S = 60.0, 15.0


class Traffic:
    """Tells payloads from heartbeats, in the directions that `keys` name in the learner's statistics."""

    def __init__(self, session: Session, *keys: str) -> None:
        self._keys, self._idle_rate = keys, _HEARTBEAT_BYTES_PER_S * (1 + session.syncer.count(","))
        self._looked_at, self._seen, self._moved = time.monotonic(), self._count(session.native.stats()), 0

    def moved(self, stats: dict[str, Any]) -> int:
        """Returns about how many bytes of payloads this rank has moved since the object was made."""
        now, count = time.monotonic(), self._count(stats)
        if now >= self._looked_at + _LOOK_S:
            if count - self._seen > self._idle_rate * (now - self._looked_at):
                self._moved += count - self._seen
            self._looked_at, self._seen = now, count
        return self._moved

    def _count(self, stats: dict[str, Any]) -> int:
        return sum(int(stats[key]) for key in self._keys)


class FirstWeights:
    """Judges and shows the wait for the run's weights, on rank 0. The first learner of a run uploads them."""

    def __init__(self, session: Session, patience_s: float) -> None:
        self._session, self._patience = session, Patience(patience_s)
        self._traffic, self._moved = Traffic(session, "bytes_in", "bytes_out"), 0
        self._line = WaitLine("the run's weights", lambda text: session.warn("long-wait", text))

    def are_coming(self) -> bool:
        """Returns whether they still make progress."""
        stats = self._session.native.stats()
        arrived = sum(epoch > 0 for epoch, _ in stats["versions"])
        if (moved := self._traffic.moved(stats)) != self._moved:
            self._moved = moved
            report(Event.WAITS)
        if self._line.is_due:
            total = 4 * _parameters(self._session)
            self._line.show(total * arrived / max(1, len(stats["versions"])), total)
        return self._patience.lasts(time.monotonic(), (arrived, moved))


class StalledError(Exception):
    """Ends a native wait from its callback."""


class Delivery:
    """Judges and shows the wait for the last uploads, and for their merge if the learner `stays`.

    Rank 0 watches the syncer, and each rank watches the others.
    """

    def __init__(self, session: Session, *, stays: bool) -> None:
        self._session, self._stays, self._look_at = session, stays, time.monotonic() + _LOOK_S
        self._sent, self._received = Traffic(session, "bytes_out"), Traffic(session, "bytes_in")
        self._contributions = session.native.stats().get("contributions_sent", 0)
        least_s = PAUSE_S if stays else _LEAVING_S
        self._pace_s = 2 * session.progress.mean_step_s()  # The syncer gives other learners five steps to finish.
        self._of_syncer = Patience(least_s)
        # A script that ends without close() may have ended on this rank alone.
        self._of_ranks = Patience(least_s if threading.main_thread().is_alive() else _AT_EXIT_S)
        what = "its last updates to be " + ("merged" if stays else "delivered")
        self._line = WaitLine(what, lambda text: session.warn("long-wait", text))

    def stall(self) -> str:
        """Returns what has stopped making progress, or an empty text."""
        session, now = self._session, time.monotonic()
        if now < self._look_at:
            return ""
        self._look_at, stats = now + _LOOK_S, session.native.stats()
        if session.ranks.island and not self._of_ranks.lasts(now, stats["rank_exchanges"]):
            return f"not all ranks were there within {self._of_ranks.limit_s:.0f} s"
        if session.ranks.rank > 0:
            return ""
        sent, fragments = self._sent.moved(stats), stats["contributions_sent"] - self._contributions
        progress = sent, fragments, stats["tokens_outstanding"], self._stays and self._received.moved(stats)
        if not self._of_syncer.lasts(now, progress, self._pace_s):
            return f"the syncer has made no progress for {self._of_syncer.limit_s:.0f} s"
        report(Event.WAITS)
        done = sent * (len(session.ranks.island.holders) if session.ranks.island else 1)
        self._line.show(done, done * len(stats["versions"]) / fragments if fragments else 0)
        return ""


def _parameters(session: Session) -> int:
    """Returns the size of the run's model, or 0 before the syncer has welcomed this learner."""
    if not session.native.stats()["versions"]:
        return 0
    return sum(math.prod(shape) for _, shape, *_ in light.model_in(session.native.outline())[0])
