"""How a launch differs from the one that it continues. A forgotten option must not change a run unnoticed."""

from __future__ import annotations

import json
import mmap
from collections.abc import Iterator
from pathlib import Path

from diloco._base.errors import coded, counted
from diloco._base.light import light
from diloco._base.run_state import RunState
from diloco._launcher.options import LaunchOptions, learner_name

_CHOSEN = "chosen by the preset"


def settings_at_last(event: str, options: LaunchOptions) -> dict[str, str]:
    """Returns the settings that the syncer had started with when it last logged this event. Empty if no log tells."""
    newest = max(Path(options.out).glob("events*.jsonl"), key=lambda path: path.stat().st_mtime, default=None)
    return _settings_in(newest, event) or _settings_in(Path(f"{newest}.head"), event) if newest else {}


def _settings_in(path: Path, event: str) -> dict[str, str]:
    try:
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as log:
            marker = f'"event":"{event}"'.encode()
            if (at := log.rfind(marker)) < 0 or (at := log.rfind(b'"event":"start"', 0, at + len(marker))) < 0:
                return {}
            log.seek(log.rfind(b"\n", 0, at) + 1)
            start = json.loads(log.readline())
            fitted = light.migrated_fitted(set(start.get("fitted", ())))
            return light.migrated_settings(start["settings"]) | dict.fromkeys(fitted, _CHOSEN)
    except (OSError, ValueError, KeyError, TypeError):
        return {}


def changed_settings(options: LaunchOptions, before: dict[str, str]) -> Iterator[str]:
    """Describes what has changed. `before` are the settings of the last merge."""
    now = settings_at_last("start", options)
    if names := [name for name in before if now.get(name, before[name]) != before[name]]:
        listed = ", ".join(f"{name} from '{before[name]}' to '{now[name]}'" for name in names)
        text = f"This launch changes the settings of the run: {listed}. If you forgot an option, launch again with it."
        yield coded("settings-changed", text)


def changed_shares(options: LaunchOptions, run: RunState) -> Iterator[str]:
    """Warns of another number of learners. A run without records of its data may divide them in its script."""
    had, datasets = sum(name.startswith(learner_name("", options.site)) for name in run.totals), run.first.datasets
    has_only_leases = datasets and all(one.has_only_leases for one in datasets)
    if options.learners and had not in (0, options.learners) and not has_only_leases:
        yield coded(
            "shares-overlap",
            f"Warning: {counted(had, 'learner')} trained in this run so far, and --learners is {options.learners}. The "
            "data shares depend on that option, so changing it repeats some samples and skips others.",
        )
