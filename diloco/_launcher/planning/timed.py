"""What the first rank of a trial tells the doctor."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import replace_text

_FILE = "timed.json"


class Timed(NamedTuple):
    step_s: float
    began_at: float  # on the monotonic clock, when steps of that length would have had to begin
    steps: int  # that the script makes alone, or 0 if it does not tell
    on_gpu: bool
    orthogonal: bool

    def write(self, scratch: Path) -> None:
        replace_text(scratch / _FILE, json.dumps(self), durable=False)


def read_timed(scratch: Path) -> Timed | None:
    return Timed(*json.loads(file.read_text())) if (file := scratch / _FILE).exists() else None
