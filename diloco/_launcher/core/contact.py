"""Decides when a joined site has lost its run for good."""

from __future__ import annotations

import math

from diloco._base.display import units
from diloco._launcher.core.events import Silence

TAKE_OVER = "stop the first site, and launch here with --take-over and --listen in place of --join"
# A refusal is final only after this long. A new key takes a second to be admitted, and a restarting syncer can look
# like that of another run.
_REFUSED_S = 3.0
_REFUSALS = {
    "key-not-admitted": (
        "the syncer refuses this site: its invitation was revoked, or is not in force yet. Ask its sender"
    ),
    "other-run": "the syncer at the invitation's address serves another run. Ask for an invitation to that run",
    "other-history": "",
    "other-protocol": "",  # the syncer's own words name both versions
}


def reason(silence: Silence) -> str:
    """Returns why the syncer is silent, and what to do about it."""
    if silence.code == "other-run":  # One failed handshake does not show that.
        return "the handshake has failed, because the connection broke or the syncer has another key"
    if silence.code == "no-answer" and silence.text:
        text = silence.text if silence.text.endswith((".", "?")) else f"{silence.text}."
        return f"{text} Give --syncer HOST:PORT beside --join if the syncer's address has changed"
    return _REFUSALS.get(silence.code) or silence.text


class Contact:
    def __init__(self) -> None:
        self._silent_at = self._refused_at = math.inf
        self._has_answered = False

    def answered(self) -> None:
        self._silent_at = self._refused_at = math.inf
        self._has_answered = True

    def verdict(self, silence: Silence, patience_s: float, now: float) -> str:
        """Notes a failed request, and returns why the site gives up, or ""."""
        self._silent_at = min(self._silent_at, now)
        # A refusal from a proxy that has worked before is not final, since its authentication may be down briefly.
        is_refused = silence.code in _REFUSALS or (silence.code == "proxy-refused" and not self._has_answered)
        self._refused_at = min(self._refused_at, now) if is_refused else math.inf
        if is_refused or now - self._silent_at < patience_s:
            return (_REFUSALS.get(silence.code) or reason(silence)) if now - self._refused_at >= _REFUSED_S else ""
        return (
            f"the syncer has not answered for {units.duration(patience_s)}, so the run is over, stopped or out of "
            f"reach: {reason(silence)}. If the run goes on, the same command joins it. If it is over, copy "
            "model.safetensors from the first site's --out, or repeat that site's command and then this one. If the "
            "first site is lost, launch here with --take-over and --listen in place of --join"
        )
