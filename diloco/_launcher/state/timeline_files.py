"""The first site's timeline. Its keys remember it too, so a site that was rebuilt from them knows what it has lost."""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import replace_text
from diloco._launcher.core.timeline import gone_back
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites.admission import invited_sites


class Timeline(NamedTuple):
    name: str = ""
    awaits_weights: bool = False  # The state is lost, and only other sites can bring it back.


def enter_timeline(options: LaunchOptions) -> Timeline:
    """With --listen the address stays when the run goes back, so the syncer admits only learners that know the name.
    Call it when an untrained state has been removed."""
    if not options.listen:
        return Timeline()
    directory = options.directory
    name, before = _read(directory.timeline_file), _read(directory.remembered_timeline)
    if not name:
        if directory.origin_file.exists():
            name = gone_back(secrets.token_hex(8), time.time(), before)
        elif before and invited_sites(options.keys) and not has_state(options):
            return Timeline(before, awaits_weights=True)
        else:
            name = before if before and has_state(options) else secrets.token_hex(8)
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
