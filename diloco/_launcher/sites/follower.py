"""Follows the run at a joined site: records its settings and counts, and keeps away from a syncer that began anew."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from diloco._checkpoint.manifest import Metadata
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core.contact import TAKE_OVER
from diloco._launcher.core.events import Silence
from diloco._launcher.core.timeline import TimelineGuard
from diloco._launcher.core.view import View
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.polling import pause_after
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
        self._recorded, self._due_at = View(), 0.0

    def view(self, reuse_s: float = 0.0) -> View | Silence:
        """Asks for the run's state. A syncer that would replace trained weights against the user's will is silent."""
        if isinstance(view := super().view(reuse_s), Silence):
            return view
        kept = kept_steps(self._site) if self._site and view.timeline != self._lineage.timeline else {}
        if not self._lineage.accepts(view.timeline, any(view.steps.values()), kept):
            return Silence("other-history", _OTHER_HISTORY)
        self._accepted = view
        return view

    def record(self) -> Metadata | Silence:
        """Asks for what a take-over of the last view's timeline needs, and stores it for the site's learners."""
        if isinstance(run := self.in_detail(), Silence):
            return run
        if run.first.timeline != self._accepted.timeline:
            return Silence("no-answer", "the run has just gone to another timeline")
        self._due_at, record = time.monotonic() + pause_after(run), record_of(run)
        if self._site:
            folder = self._site.of_timeline(self._accepted.timeline)
            with suppress(OSError):  # the learners report what they cannot keep
                folder.path.mkdir(exist_ok=True)
            write_record(folder.record_file, **record)
        return record

    def keep_record(self) -> None:
        """Renews the record at once if the last view has news, and after a merge as soon as the link allows."""
        view, before = self._accepted, self._recorded
        is_behind = view.rounds_merged != before.rounds_merged and (view.final or time.monotonic() >= self._due_at)
        if (is_behind or view.news != before.news) and not (view.silent or isinstance(self.record(), Silence)):
            self._recorded = view
