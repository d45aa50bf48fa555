"""The index of a snapshot, which is the manifest of its learners' checkpoints.

FOLDER/manifest.json, fragment-*.safetensors      the syncer, as in a state directory
       learner-N-part-R.safetensors               unmerged work, moments, own state
       learner-N-schedule.safetensors             shared state
       snapshot.json                              who is in it, and the SHA-256 of their files and of itself
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from diloco._base.config import document
from diloco._checkpoint.atomic import replace_text
from diloco._checkpoint.manifest import OPTIMIZER, OWN, SCHEDULE, Checkpoint, Manifest, Object

FORMAT = 1
_INDEX = "snapshot.json"


def write_index(folder: Path, index: dict[str, Any]) -> None:
    replace_text(folder / _INDEX, json.dumps(index | {"sha256": _digest(index)}, indent=1))


def read_index(folder: Path) -> dict[str, Any]:
    """Parses the index. Raises ValueError if the folder is no snapshot, of a newer format, or damaged."""
    try:
        index: dict[str, Any] = dict(json.loads(document(folder / _INDEX, "index", 256)))
    except (OSError, ValueError, TypeError) as error:
        raise ValueError(f"'{folder}' is no snapshot: expected a directory of `diloco snapshot` ({error})") from error
    if index.pop("sha256", None) != _digest(index):
        raise ValueError(f"'{folder / _INDEX}' is damaged; restore it from a copy, or take an older snapshot")
    if index["format"] != FORMAT:
        raise ValueError(f"snapshot '{folder}' has format {index['format']}, expected {FORMAT}; use a newer diloco")
    return index


def learner_checkpoint(folder: Path, learner: str) -> Checkpoint:
    """Returns a learner's files in a snapshot. The first part has the own objects of all ranks. Raises ValueError."""
    entry = read_index(folder)["learners"][learner]
    first, *others, schedule = (Object(folder / name, sha256) for name, sha256 in entry["files"].items())
    parts = [{OPTIMIZER: first, OWN: first, SCHEDULE: schedule}, *({OPTIMIZER: part} for part in others)]
    return Checkpoint(folder, [Manifest(objects, entry, len(parts)) for objects in parts])


def verify(folder: Path, learner: str) -> None:
    """Raises ValueError for the first of a learner's files that is missing or not as it was written."""
    if fault := learner_checkpoint(folder, learner).fault():
        raise ValueError(f"{fault}; restore it from a copy, or take an older snapshot")


def _digest(index: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(index).encode()).hexdigest()


def taken_at(folder: Path) -> float:
    """Returns a snapshot's Unix time. Older ones have only that of their folder, which a copy or a bucket loses."""
    try:
        return float(read_index(folder)["time"])
    except (ValueError, KeyError):
        return folder.stat().st_mtime
