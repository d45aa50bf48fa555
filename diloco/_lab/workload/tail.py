"""Follows an event log or a progress file."""

from pathlib import Path
from typing import Any

from diloco.audit import parse_event


class Tail:
    """Reads the new complete JSON lines of a growing file; a file that is not there yet is empty."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0

    def read(self) -> list[dict[str, Any]]:
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._offset)
            fresh = file.read()
        complete = fresh[: fresh.rfind(b"\n") + 1]
        self._offset += len(complete)
        return [event for line in complete.splitlines() if (event := parse_event(line))]  # a kill may have torn one
