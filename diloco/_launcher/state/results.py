"""What a launch leaves for its user to read: where the scripts have saved, and the opening of the report."""

from __future__ import annotations

import html
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from diloco._checkpoint.atomic import replace_text
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.state.presence import read_record
from diloco._launcher.state.site_copy import learners_directory

_OPENING = re.compile(r'(<section id="ending">.*?</section>)?<p id="limit"( hidden)?>', re.DOTALL)


def best_model(run: RunDirectory, *, is_repeat: bool = False) -> str:
    """Returns a line about the best checkpoint that this launch's unchanged scripts have chosen, or "".

    A repeat has trained nothing, so the choices of the launch before it still count.
    """
    records = _of_scripts(run, also_earlier=is_repeat)
    chosen = [one["best"] for one in records if "best" in one and os.path.exists(one["best"]["path"])]
    if not (best := min(chosen, key=lambda one: one["cost"], default=None)):
        return ""
    path = best["copy"] if os.path.exists(best.get("copy", "")) else best["path"]
    line = f"The best model is in {_short(path)}, with {best['metric']} {best['value']:.4g}."
    if not (own := next((one for one in chosen if "copy" in one), None)):
        line += " The first learner has not named its best, which may be better."
    elif own["cost"] > best["cost"]:
        line += f" The script's own files come from the first learner, whose best has {own['value']:.4g}."
    return line


def saved_folders(run: RunDirectory) -> str:
    records = _of_scripts(run)
    folders = dict.fromkeys(_short(folder) for one in records for folder in one.get("folders", ()))
    line = f"What the script has saved is in {' and '.join(folders)}." if folders else ""
    if others := [_short(folder) for one in records for folder in one.get("misleading", ())]:
        line += (
            " Checkpoints of another training have higher numbers there, so get_last_checkpoint() would miss this "
            f"run's last one. Move these away: {', '.join(others)}."
        )
    return line


def unpublished(run: RunDirectory, learner: str) -> str:
    """Returns the folder with a learner's files if they are not where its script wanted them, or ""."""
    return next((_short(one["unpublished"]) for one in _of_scripts(run, learner) if one.get("unpublished")), "")


def _of_scripts(run: RunDirectory, learner: str = "*", *, also_earlier: bool = False) -> list[dict[str, Any]]:
    with suppress(OSError):
        files = sorted(RunDirectory(learners_directory(run)).script_results.glob(f"{learner}.json"))
        since = 0.0 if also_earlier else run.lock_file.stat().st_mtime
        return [read_record(file) for file in files if file.stat().st_mtime >= since]
    return []


def open_report(run: RunDirectory, title: str, picture: str, lines: list[str]) -> Path | None:
    """Puts this text and the `picture`, which is HTML, at the top of the syncer's report.

    They replace what the syncer last waited for. Returns the report, or None if it cannot be written.
    """
    rows = "".join(f"<div>{html.escape(line)}</div>" for line in lines if line)
    opening = f'<section id="ending"><h1>{html.escape(title)}</h1>{picture}{rows}</section><p id="limit" hidden>'
    with suppress(OSError, UnicodeError):
        report = run.of_dashboard("report.html")
        text, found = _OPENING.subn(lambda _: opening, report.read_text("utf-8"), count=1)
        if found:
            replace_text(report, text)
            return report
    return None


def _short(path: str) -> str:
    return os.path.relpath(path) if Path(path).is_relative_to(Path.cwd()) else path
