"""The metrics that scripts report, as text for a terminal."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

Metrics = Mapping[str, Mapping[str, Any]]  # by name, the `tokens` and the `value`, as a status has them


def metrics_text(metrics: Metrics, most: int = 3, unit: str = "tokens") -> str:
    """Formats the first few metrics. Losses come first, as on the dashboard."""
    names, parts = sorted(metrics, key=lambda name: (not name.endswith("loss"), name)), []
    for name in names[:most]:
        value, tokens = metrics[name]["value"], metrics[name]["tokens"]
        parts.append(f"{name} {'not finite' if value is None else format(value, '.4g')} at {tokens:,} {unit}")
    return ", ".join(parts) + (f" and {len(names) - most} more" if len(names) > most else "")


def nearest_text(status: Mapping[str, Any], tokens: int) -> str:
    """Formats the value of each metric that is nearest to these tokens, at which a snapshot was just taken."""
    nearest = {}
    for name, metric in status.get("figures", {}).items():
        points = [*metric["recent"], (metric["tokens"], metric["value"])]
        at, value = min(points, key=lambda point: abs(point[0] - tokens))
        nearest[name] = {"tokens": at, "value": value}
    return metrics_text(nearest)


def snapshot_texts(run: Path, history: Path, folders: list[Path]) -> list[str]:
    """Returns each path, with the nearest metrics that the run's history has for it."""
    known: dict[Path, str] = {}
    with suppress(OSError, ValueError, KeyError, TypeError):  # The syncer warns of a damaged history.
        rows = json.loads(history.read_bytes())["curves"]["snapshots"]
        known = {run / row["path"]: metrics_text(row["figures"]) for row in rows}
    return [f"{folder} ({known[folder]})" if known.get(folder) else str(folder) for folder in folders]
