"""The files in which learners add to the syncer's weights: their changed constants, and the form of their model."""

from __future__ import annotations

import fnmatch
import os
import shutil
from pathlib import Path

from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.export.form import FORM, read_form
from diloco._checkpoint.export.line import Line, Listed
from diloco._checkpoint.run_directory import RECEIVED, RunDirectory

_CONSTANTS = "constants-*.safetensors"


def form_of(folder: Path) -> Path | None:
    return next(iter(_found(folder, FORM)), None)


def constants_of(folder: Path) -> list[Path]:
    return _found(folder, _CONSTANTS)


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


def download_constants(syncer: str, keys: tuple[str, str], target: Path) -> bool:
    """Leaves exactly the syncer's in `target`, and returns whether that also has a form. OSError or ValueError."""
    listed = (line := Line(syncer, keys)).listed()
    for name in fnmatch.filter(listed, _CONSTANTS):
        _download(line, listed[name], target)
    for file in target.glob(_CONSTANTS):
        if file.name not in listed:
            file.unlink()
    return FORM in listed


def download_form(syncer: str, keys: tuple[str, str], target: Path) -> None:
    """Gets the syncer's, if that has one. After a failure `target` has none, since an earlier one may be outdated."""
    try:
        if FORM not in (listed := (line := Line(syncer, keys)).listed()):
            return
        _download(line, listed[FORM], target)
        if untrained := read_form(target / FORM).untrained:
            _download(line, listed[untrained], target)
    except BaseException as error:
        (target / FORM).unlink(missing_ok=True)
        if isinstance(error, KeyError):
            raise ValueError(f"the syncer lacks {error}; a learner writes it again at its first step") from None
        raise
    for file in set(target.glob("form-*")) - {target / untrained}:
        file.unlink()


def _download(line: Line, file: Listed, target: Path) -> None:
    if not file.is_in(target / file.name):
        target.mkdir(parents=True, exist_ok=True)
        with replacing(target / file.name) as draft:
            line.get(file, draft)
            os.utime(draft, (0, 0))  # It must not pass for one that a learner of this launch has written.


def drop_unused(folder: Path) -> None:
    """Removes the frozen weights of earlier forms. Those of the next one arrive before it."""
    used = read_form(folder / FORM).untrained
    for file in folder.glob("form-*"):
        if file.name != used and file.stat().st_mtime <= (folder / FORM).stat().st_mtime:
            file.unlink()


def _found(folder: Path, pattern: str) -> list[Path]:
    """In a snapshot, a state directory, or the directory that learners are given."""
    places = folder, folder / "learners", RunDirectory(folder).learner_states
    current = (place / RECEIVED if (place / RECEIVED).is_dir() else place for place in places)
    return sorted(file for place in current for file in place.glob(pattern))
