"""The file in which the scripts of one run note what they do, and the order that tells them what to do."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.gpu.sizes import Job

Note = dict[str, Any]


def read_order() -> tuple[Job, Journal, dict[str, Any]]:
    """Returns what a script is to do. Its only argument is the file that its Run has written."""
    file = Path(sys.argv[1])
    order = json.loads(file.read_text())
    return Job(**order.pop("job")), Journal(file.parent), order


class Journal:
    def __init__(self, folder: Path) -> None:
        self._file = folder / "journal.jsonl"

    def note(self, kind: str, **facts: object) -> None:
        learner = os.environ.get("DILOCO_LEARNER_DIR", "")
        line = json.dumps({"kind": kind, "time": time.time(), "learner": learner, "pid": os.getpid(), **facts})
        with self._file.open("a") as file:
            file.write(line + "\n")

    def notes(self, kind: str) -> list[Note]:
        lines = self._file.read_text().split("\n")[:-1] if self._file.exists() else []
        return [note for note in map(json.loads, lines) if note["kind"] == kind]
