"""Follows the run at a joined site: records its settings and counts, and keeps away from a syncer that began anew."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from diloco._base.shard_status import Status
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core.contact import TAKE_OVER
from diloco._launcher.core.events import Silence
from diloco._launcher.core.timeline import TimelineGuard
from diloco._launcher.core.view import View
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.state.presence import write_record
from diloco._launcher.state.site_copy import kept_steps, record_of

_OTHER_HISTORY = (
    "the syncer has begun anew or from an old backup, and its weights must not replace the trained ones of this site. "
    f"To go on from those, {TAKE_OVER}"
)


class FollowingClient(SyncerClient):
    """The client of a joined site. `site` is its --out, which a pod may lack."""

    _IS_DISTANT = True

    def __init__(self, address: str, key_file: Path | str | None, proxy: str, site: RunDirectory | None) -> None:
        super().__init__(address, key_file, proxy=proxy)
        self._site = site
        self._lineage, self._accepted = TimelineGuard(), View()

    def view(self, reuse_s: float = 0.0) -> View | Silence:
        """Asks for the run's state. A syncer that would replace trained weights against the user's will is silent."""
        if isinstance(view := super().view(reuse_s), Silence):
            return view
        kept = kept_steps(self._site) if self._site and view.timeline != self._lineage.timeline else {}
        if not self._lineage.accepts(view.timeline, any(view.steps.values()), kept):
            return Silence("other-history", _OTHER_HISTORY)
        self._accepted = view
        return view

    def status(self, *, of_all: bool = True) -> Status | Silence:
        """Asks for the status of the last view's timeline, and records what a take-over needs of it."""
        if isinstance(status := super().status(of_all=of_all), Silence):
            return status
        record = record_of(status)
        if record["timeline"] != self._accepted.timeline:
            return Silence("no-answer", "the run has just gone to another timeline")
        if self._site and not self._accepted.silent:
            folder = self._site.of_timeline(self._accepted.timeline)
            with suppress(OSError):  # the learners report what they cannot keep
                folder.path.mkdir(exist_ok=True)
            write_record(folder.record_file, **record)
        return status
