"""`diloco snapshot`: the whole run into a folder, while it goes on."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import diloco

_PROGRESS_S = 5.0


def run_snapshot(syncer: str, folder: Path, patience_s: float, key_file: str | None, syncer_key: str | None) -> int:
    """Exit status: 0 written; 3 written without some learners; 1 no syncer, or it refuses; 2 arguments or folder."""
    said = time.monotonic()

    def progress(text: str) -> None:
        nonlocal said
        if time.monotonic() >= said + _PROGRESS_S:
            said = time.monotonic()
            _say(text)

    try:
        index = diloco.snapshot(
            syncer, folder, patience_s=patience_s, key_file=key_file, syncer_key_file=syncer_key, progress=progress
        )
    except (OSError, ValueError) as error:
        _say(f"nothing was written: {error}")
        return 1 if isinstance(error, ConnectionError) else 2
    except KeyboardInterrupt:
        _say("nothing was written: interrupted")
        return 130
    for name, why in index["missing"].items():
        _say(f"learner '{name}' is not in it ({why}); after a restore it takes another learner's optimizer state")
    size = sum(file.stat().st_size for file in folder.iterdir())
    print(f"{folder}: {len(index['versions'])} fragments and {len(index['learners'])} learner(s), {size} bytes")
    return 3 if index["missing"] else 0


def _say(text: str) -> None:
    print(f"diloco snapshot: {text}", file=sys.stderr)
