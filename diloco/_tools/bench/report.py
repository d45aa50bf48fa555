"""The report of a benchmark: the keys every report of the package has, and `results`, one for each row."""

from __future__ import annotations

from typing import Any

from diloco._tools.bench.rows import Row
from diloco._tools.report import command_line, common


def report(what: str, rows: list[Row], **values: Any) -> dict[str, Any]:
    """`ok`: every goal is reached."""
    return {
        **common(f"diloco.bench.{what}.1", command_line(), 0),
        "ok": all(row.reached for row in rows),
        **values,
        "results": [row.values() for row in rows],
    }
