"""Reads the syncer's status for what the launcher shows: the display, the notices and the summary."""

from __future__ import annotations

import math
import time

from diloco._base.shard_status import Status
from diloco._launcher.core.events import Silence
from diloco._launcher.core.view import View
from diloco._launcher.sites.client import SyncerClient

_REDRAW_S = 2.0
_SHARE_OF_QUIET = 0.25  # A pause lasts this share of the time in which nothing has happened.


class StatusFeed:
    """Reads the status at once when the typed state shows news, and then ever less often, unless it is being shown."""

    def __init__(self) -> None:
        self.status: Status = {}
        self._news: object = None
        self._troubles: object = None
        self._changed_at = self._read_at = 0.0

    def follow(self, client: SyncerClient, view: View, own_news: object, *, is_shown: bool) -> None:
        """Reads the status if that is due."""
        news, now = (own_news, view.news), time.monotonic()
        troubles = {name for name, one in view.members.items() if one.stalled}, bool(view.waiting)
        if (news, troubles) != (self._news, self._troubles):
            self._troubles, self._changed_at = troubles, now
        pause_s = min(_REDRAW_S if is_shown else math.inf, _SHARE_OF_QUIET * (now - self._changed_at))
        if news == self._news and now < self._read_at + max(pause_s, client.poller.status_pause_s):
            return
        if not isinstance(status := client.status(of_all=news != self._news), Silence):
            self.status, self._news, self._read_at = status, news, now
