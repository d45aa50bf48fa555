"""A learner trains into folders of its own, and copies them afterwards to where the script wanted them."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from diloco._checkpoint.atomic import replace_text, replacing
from diloco._checkpoint.run_directory import of_this_learner


class Outputs:
    def __init__(self, own: Path, record: Path) -> None:
        """`record` lists the copies that the site's learners have made."""
        self._own, self._record = own, record
        self._wanted: dict[Path, Path] = {}  # by the folder that stands in for it
        self._copied: dict[Path, list[int]] = {}  # the stamps of the files that this process has copied

    def is_own(self, path: str | os.PathLike[str]) -> bool:
        return Path(path).resolve().is_relative_to(self._own.resolve())

    def redirect(self, folder: str, name: str = "") -> str:
        """Returns the folder that stands in for this one. By default it has the same name, which a hub may use."""
        if self.is_own(folder):
            return folder
        wanted = Path(os.path.abspath(folder))
        own = self._own / (name or wanted.name)
        if not _is_the_launchers(wanted):
            self._wanted[own] = wanted
            if _checkpoints_in(wanted):  # Scripts look for a checkpoint only if the folder exists.
                own.mkdir(parents=True, exist_ok=True)
        return str(own)

    def place_of_copy(self, path: Path) -> Path:
        places = (wanted / path.relative_to(own) for own, wanted in self._wanted.items() if path.is_relative_to(own))
        return next(places, path)

    def publish(self) -> list[Path]:
        """Replaces the earlier copies by this learner's files, and returns the folders that have some.

        A file that the script or the user has put there is never removed, and gives way only to a newer one.
        """
        sources = {
            wanted / file.relative_to(own): file
            for own, wanted in self._wanted.items()
            for file in own.rglob("*")
            if file.is_file()
        }
        filled = [one for one in dict.fromkeys(self._wanted.values()) if any(one in file.parents for file in sources)]
        copies = self._untouched_copies()
        for target, source in sources.items():
            new = _stamp(source)
            if self._copied.get(source) != new and (target in copies or _stamp(target) <= new):
                _copy(source, target)
                copies.add(target)
                self._copied[source] = new
        for outdated in copies - sources.keys():
            if any(one in outdated.parents for one in filled):
                outdated.unlink(missing_ok=True)
                with suppress(OSError):
                    os.removedirs(outdated.parent)
        stamps = {str(file): _stamp(file) for file in copies if file.exists()}
        replace_text(self._record, json.dumps(stamps), durable=False)
        return filled

    def misleading_checkpoints(self) -> list[Path]:
        """Returns the checkpoints in the script's folders that have higher numbers than this learner's last one."""
        found: list[Path] = []
        for own, wanted in self._wanted.items():
            if steps := _checkpoints_in(own):
                found += [folder for step, folder in sorted(_checkpoints_in(wanted).items()) if step > max(steps)]
        return found

    def _untouched_copies(self) -> set[Path]:
        with suppress(OSError, ValueError):
            stamps = json.loads(self._record.read_text())
            return {Path(name) for name in stamps if _stamp(Path(name)) == stamps[name]}
        return set()


def _is_the_launchers(folder: Path) -> bool:
    """Whether the launcher writes its own model there."""
    if (run := of_this_learner()) is None:
        return False
    out = (run.path.parent if run.is_of_a_joined_site else run.path).resolve()
    return folder.resolve() in (out, out / "model")


def _checkpoints_in(folder: Path) -> dict[int, Path]:
    found = {one.name.removeprefix("checkpoint-"): one for one in folder.glob("checkpoint-*/")}
    return {int(step): one for step, one in found.items() if step.isdecimal()}


def _stamp(file: Path) -> list[int]:
    with suppress(FileNotFoundError):
        found = file.stat()
        return [found.st_mtime_ns, found.st_size]
    return []


def _copy(source: Path, target: Path) -> None:
    """Copies a file in one step. Those of a Trainer's checkpoints are large and never edited, so it links them."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with replacing(target) as draft:
        if any(folder.name.startswith("checkpoint-") for folder in source.parents[:2]):
            with suppress(OSError):
                draft.hardlink_to(source)
                return
        shutil.copyfile(source, draft)
        with suppress(OSError):  # Some network file systems refuse it.
            shutil.copystat(source, draft)
