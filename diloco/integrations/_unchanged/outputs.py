"""A learner trains into folders of its own, and copies them afterwards to where the script wanted them.

Such a folder begins with what the script's folder has. Small files are copied, since a script may append to them. All
else is *borrowed*, which means that it is a symbolic link until the script saves there.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

from diloco._loop.toolkit import move, of_this_learner, replace_text, replacing

_SMALL_BYTES = 16 << 20
_CHECKPOINT = re.compile(r"checkpoint-\d+|.*\.ckpt")
_SHARD_NUMBER, _STEP_NUMBER = re.compile(r"\d+-of-\d+"), re.compile(r"checkpoint-\d|\d\d")


class Outputs:
    def __init__(self, own: Path, record: Path) -> None:
        """`record` lists the copies that the site's learners have made."""
        self._own, self._record = own, record
        self._wanted: dict[Path, Path] = {}  # by the folder that stands in for it
        self._copied: dict[Path, list[int]] = {}  # the stamps of the files that this process has copied
        self._as_shown: dict[Path, list[int]] = {}  # and of those that it has taken from the script's folders

    def is_own(self, path: str | os.PathLike[str]) -> bool:
        return Path(path).resolve().is_relative_to(self._own.resolve())

    def redirect(self, folder: str, name: str = "") -> str:
        """Returns the folder that stands in for this one. By default it has the same name, which a hub may use."""
        if self.is_own(folder):
            return folder
        wanted = Path(os.path.abspath(folder))
        own = self._own / (name or wanted.name)
        if self._wanted.get(own) != wanted and wanted.is_dir():
            self._show(wanted, own)
        if not _is_the_launchers(wanted):
            self._wanted[own] = wanted
        return str(own)

    def before_saving(self, path: str | os.PathLike[str]) -> None:
        """Keeps a save to this path from writing through a link into the script's folder."""
        path = Path(os.path.abspath(path))
        for part in filter(self._is_borrowed, (*reversed(path.parents), path)):
            with suppress(OSError):  # Another rank may be faster.
                wanted = part.readlink()
                part.unlink()
                if wanted.is_dir() and not _is_numbered(wanted):
                    self._show(wanted, part)

    def before_checkpoint(self, folder: str, step: int) -> None:
        """Gives back the checkpoints that would look newer than the one which a Trainer is about to save."""
        for number, checkpoint in _checkpoints_in(Path(folder)).items():
            if number >= step:
                self.before_saving(checkpoint)

    def place_of_copy(self, path: Path) -> Path:
        places = (wanted / path.relative_to(own) for own, wanted in self._wanted.items() if path.is_relative_to(own))
        return next(places, path)

    def publish(self) -> list[Path]:
        """Replaces the earlier copies by this learner's files, and returns the folders that have some.

        A file that the script or the user has put there is never removed, and gives way only to a newer one. If its
        name may count steps, it is renamed instead, because the script alone would have counted others.
        """
        sources = {
            wanted / file.relative_to(own): file
            for own, wanted in self._wanted.items()
            for file in own.rglob("*")
            if file.is_file() and not self._is_borrowed(file) and self._as_shown.get(file) != _stamp(file)
        }
        filled = [one for one in dict.fromkeys(self._wanted.values()) if any(one in file.parents for file in sources)]
        copies = self._untouched_copies()
        for target, source in sources.items():
            if target not in copies and [] < _stamp(target) < _stamp(source):
                self._set_aside(target)
        for target, source in sources.items():
            new = _stamp(source)
            if self._copied.get(source) != new and (target in copies or _stamp(target) < new):
                _copy(source, target)
                copies.add(target)
                self._copied[source] = new
        for outdated in copies - sources.keys():
            if any(one in outdated.parents for one in filled) and not self._has(outdated):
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

    def _show(self, wanted: Path, own: Path) -> None:
        """Fills a learner's folder. It gets no checkpoints if it has some of its own, and none of other learners."""
        own.mkdir(parents=True, exist_ok=True)
        copies = {place for file in self._untouched_copies() for place in (file, file.parent)}
        has_own = any(_CHECKPOINT.fullmatch(one.name) and not self._is_borrowed(one) for one in own.iterdir())
        is_launchers = _is_the_launchers(wanted)
        for entry in wanted.iterdir():
            shown = own / entry.name
            if _CHECKPOINT.fullmatch(entry.name):
                if not (has_own or entry in copies):
                    _borrow_checkpoint(entry, shown)
            elif not (is_launchers or (entry in copies and shown.exists())):
                with suppress(OSError):
                    self._copy_or_borrow(entry, shown)

    def _copy_or_borrow(self, entry: Path, shown: Path) -> None:
        if not entry.is_file() or entry.stat().st_size > _SMALL_BYTES:
            shown.symlink_to(entry)
        elif _stamp(shown) <= _stamp(entry):
            if _stamp(shown) != _stamp(entry):  # Another rank may have opened it.
                _copy(entry, shown)
            self._as_shown[shown] = _stamp(shown)

    def _has(self, copy: Path) -> bool:
        """Whether the learner's folder has this file of the script's folder in any form."""
        pairs = [(own, wanted) for own, wanted in self._wanted.items() if wanted in copy.parents]
        return any((own / copy.relative_to(wanted)).exists() for own, wanted in pairs)

    def _is_borrowed(self, path: Path) -> bool:
        return os.path.islink(path) and self.is_own(path.parent) and not self.is_own(path)

    def _set_aside(self, file: Path) -> None:
        """Renames the outermost part of the path that has a number, below the script's folder."""
        for part in (*reversed(file.parents), file):
            if _is_numbered(part) and any(wanted in part.parents for wanted in self._wanted.values()):
                names = (part.with_name(f"{'earlier-' * times}{part.name}") for times in count(1))
                move(part, next(one for one in names if not one.exists()))
                return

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


def _borrow_checkpoint(checkpoint: Path, link: Path) -> None:
    try:
        with suppress(FileExistsError):
            link.symlink_to(checkpoint)
    except OSError as error:
        raise ValueError(
            f"expected to link the script's checkpoint {checkpoint} into {link.parent}, where the script would look "
            f"for it, and got: {error}. Choose an --out that can hold symbolic links, or move the checkpoint out of "
            "that folder and give the script its path"
        ) from None


def _is_numbered(path: Path) -> bool:
    """Whether the name may count steps. Those of a model's shards do not."""
    return bool(_STEP_NUMBER.search(_SHARD_NUMBER.sub("", path.name)))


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
        if any(_CHECKPOINT.fullmatch(folder.name) for folder in source.parents[:2]):
            with suppress(OSError):
                draft.hardlink_to(source)
                return
        shutil.copyfile(source, draft)
        with suppress(OSError):  # Some network file systems refuse it.
            shutil.copystat(source, draft)
