"""The first site's timeline. Its keys remember it too, so a site that was rebuilt from them knows what it has lost."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from pathlib import Path

from diloco._checkpoint.atomic import replace_text
from diloco._launcher.core.timeline import Timeline, choose_timeline
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites.admission import invited_sites


def enter_timeline(options: LaunchOptions) -> Timeline:
    """Chooses and records the run's timeline. With --listen the address stays when the run goes back, so the syncer
    admits only learners that know the name. Call it when an untrained state has been removed."""
    if not options.listen:
        return Timeline()
    directory = options.directory
    name, before = _read(directory.timeline_file), _read(directory.remembered_timeline)
    if not name:
        name, awaits_weights = choose_timeline(
            before,
            secrets.token_hex(8),
            time.time(),
            went_back=directory.origin_file.exists(),
            has_state=has_state(options),
            has_invited=bool(before and invited_sites(options.keys)),
        )
        if awaits_weights:
            return Timeline(name, awaits_weights)
        options.state.mkdir(exist_ok=True)
        replace_text(directory.timeline_file, f"{name}\n")
    if name != before:
        with suppress(OSError):  # a pod's keys are a Secret
            replace_text(directory.remembered_timeline, f"{name}\n")
    return Timeline(name)


def has_state(options: LaunchOptions) -> bool:
    return any(options.state.glob("fragment-*")) or any(options.state.glob("shard-*/fragment-*"))


def _read(file: Path) -> str:
    return file.read_text().strip() if file.exists() else ""
