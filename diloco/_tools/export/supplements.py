"""The files in which learners add to the syncer's weights: their changed constants, and the form of their model."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

from diloco._forms.form import FORM
from diloco._run_directory import RunDirectory
from diloco._tools.export.splice import metadata_of, splice, tensors_in

_CONSTANTS = "constants-*.safetensors"


def form_of(folder: Path) -> Path | None:
    return next(iter(_found(folder, FORM)), None)


def supplements_of(folder: Path) -> list[Path]:
    return [file for pattern in (_CONSTANTS, FORM, "form-*.safetensors") for file in _found(folder, pattern)]


def copy_supplements(folder: Path, target: Path) -> None:
    """They never change in place, so all snapshots can share one file of frozen weights."""
    for file in supplements_of(folder):
        target.mkdir(parents=True, exist_ok=True)
        (target / file.name).unlink(missing_ok=True)
        try:
            os.link(file, target / file.name)
        except OSError:
            shutil.copy(file, target)


def correct(model: Path, folder: Path) -> None:
    """Rewrites an export if `folder` has changed constants. OSError or ValueError if that fails."""
    if files := _found(folder, _CONSTANTS):
        dropped = {name for file in files for name in json.loads(metadata_of(file).get("dropped", "[]"))}
        kept = {name: one for file in (model, *files) for name, one in tensors_in(file).items() if name not in dropped}
        splice(model, kept, {alias: name for alias, name in metadata_of(model).items() if name in kept})


def _found(folder: Path, pattern: str) -> list[Path]:
    """In a snapshot, a state directory, or the directory that learners are given."""
    places = folder, folder / "learners", RunDirectory(folder).parting_states
    return sorted(file for place in places for file in place.glob(pattern))
