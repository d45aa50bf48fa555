"""Decides when a joined site has lost its run for good."""

from __future__ import annotations

import math

from diloco._launcher.sites.admission import refusal
from diloco._tools import units

_REFUSED_S = 3.0  # a new key takes a second to be admitted, and a syncer that restarts can look like another one


class Contact:
    def __init__(self, now: float) -> None:
        self.answered(now)

    def answered(self, now: float) -> None:
        self._answered_at, self._refused_at = now, math.inf

    def verdict(self, error: Exception, patience_s: float, now: float) -> str:
        """After a failed request: why the site gives up, or ""."""
        why = refusal(error)
        self._refused_at = min(self._refused_at, now) if why else math.inf
        if why or now - self._answered_at < patience_s:
            return why if now - self._refused_at >= _REFUSED_S else ""
        return (
            f"the syncer has not answered for {units.duration(patience_s)}, so the run is over, stopped or out of "
            f"reach ({error}). Ask the first site, which has the model. If the run goes on, the same command joins it"
        )
