"""The files in which learners add to the syncer's weights: their changed constants, and the export template."""

from __future__ import annotations

import fnmatch
from pathlib import Path

from diloco._base.light import light
from diloco._checkpoint.export.template import TEMPLATE, read_template
from diloco._checkpoint.run_directory import RECEIVED, RunDirectory
from diloco._checkpoint.sources import AtSyncer, OnDisk, copy_missing

_CONSTANTS = "constants-*.safetensors"
PINNED = "constants-f.safetensors"  # It has the elements of parameters that the script holds fixed, and NaN for others.


def template_of(folder: Path) -> Path | None:
    return next(iter(_found(folder, TEMPLATE)), None)


def constants_of(folder: Path) -> list[Path]:
    return _found(folder, _CONSTANTS)


def extra_files_of(folder: Path) -> list[Path]:
    return [file for pattern in (_CONSTANTS, TEMPLATE, "form-*.safetensors") for file in _found(folder, pattern)]


def copy_extra_files(folder: Path, target: Path) -> None:
    """Copies them, or pins them on the same disk. So all snapshots share one file of frozen weights."""
    copy_missing(OnDisk({file: light.file_stamp(file.resolve()) for file in extra_files_of(folder)}), target)


def download_constants(syncer: str, keys: tuple[str, str], target: Path) -> bool:
    """Leaves exactly the syncer's constants in `target`. Returns whether the syncer also has a template."""
    source = AtSyncer(syncer, keys)
    copy_missing(source, target, fnmatch.filter(source.manifest, _CONSTANTS))
    for file in target.glob(_CONSTANTS):
        if file.name not in source.manifest:
            file.unlink()
    return TEMPLATE in source.manifest


def download_template(syncer: str, keys: tuple[str, str], target: Path) -> None:
    """Gets the syncer's template, if any. After a failure `target` has none, since an earlier one may be outdated."""
    try:
        if TEMPLATE not in (source := AtSyncer(syncer, keys)).manifest:
            return
        copy_missing(source, target, [TEMPLATE])
        if untrained := read_template(target / TEMPLATE).untrained:
            if untrained not in source.manifest:
                raise ValueError(f"the syncer lacks {untrained!r}; a learner writes it again at its first step")
            copy_missing(source, target, [untrained])
    except BaseException:
        (target / TEMPLATE).unlink(missing_ok=True)
        raise
    for file in set(target.glob("form-*")) - {target / untrained}:
        file.unlink()


def drop_unused(folder: Path) -> None:
    """Removes the frozen weights of earlier templates. Those of the next one arrive before it."""
    used = read_template(folder / TEMPLATE).untrained
    for file in folder.glob("form-*"):
        if file.name != used and file.stat().st_mtime <= (folder / TEMPLATE).stat().st_mtime:
            file.unlink()


def _found(folder: Path, pattern: str) -> list[Path]:
    """Lists the files that count in a snapshot, a state directory, or the directory that learners are given."""
    places = folder, folder / "learners", RunDirectory(folder).learner_states
    current = (place / RECEIVED if (place / RECEIVED).is_dir() else place for place in places)
    return sorted(file for place in current for file in place.glob(pattern))
