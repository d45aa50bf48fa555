"""Keeps the syncer's status current enough for the display, the notices and the summary."""

from __future__ import annotations

import time

from diloco._base.shard_status import Status
from diloco._launcher.core.events import Silence
from diloco._launcher.core.view import View
from diloco._launcher.sites.client import SyncerClient

_LONGEST_PAUSE_S = 2.0
_SHARE_OF_QUIET = 0.25  # A pause lasts this share of the time in which nothing has happened.


class StatusFeed:
    """Reads the status at once when something has happened in the run, and then less and less often.

    A joined site `follows_merges` as closely as its link allows, because it records their counts for a take-over.
    """

    def __init__(self, *, follows_merges: bool) -> None:
        self.status: Status = {}
        self._follows_merges, self._rounds_merged = follows_merges, 0
        self._news: object = None
        self._news_at = self._read_at = 0.0

    def follow(self, client: SyncerClient, view: View, own_news: object, *, is_final: bool) -> Silence | None:
        """Reads the status if that is due, and returns why it has failed. With `is_final`, each merge is news."""
        learners = {(one.incarnation, one.connected, one.delivered, one.step > 0) for one in view.members.values()}
        of_run = view.timeline, view.silent, view.has_weights, view.spent, view.paused, view.final, view.storage_error
        news, now = (own_news, learners, of_run, is_final and (view.tokens, view.versions)), time.monotonic()
        is_behind = self._follows_merges and view.rounds_merged != self._rounds_merged
        pause_s = 0.0 if is_behind else min(_LONGEST_PAUSE_S, _SHARE_OF_QUIET * (now - self._news_at))
        if news == self._news and now < self._read_at + max(pause_s, client.poller.status_pause_s):
            return None
        if isinstance(status := client.status(of_all=news != self._news), Silence):
            return status
        if news != self._news:
            self._news, self._news_at = news, now
        self.status, self._read_at, self._rounds_merged = status, now, view.rounds_merged
        return None
