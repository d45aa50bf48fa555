"""Keeps what a launch would replace in --out, if that is a finished model or a file of the user's."""

from __future__ import annotations

import filecmp
import hashlib
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

from diloco._checkpoint.atomic import move
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.model_folder import folders_in
from diloco._launcher.state.ownership import digest_of
from diloco._launcher.state.presence import read_record, write_record

_SAMPLE_BYTES = 1 << 20
_OF_THE_PAGE = ("history.json", "report.html")
_MARKS = {
    "result.json": (b'"status":', b'"codes":'),
    "history.json": (b'{"budget":', b'"history":['),
    "report.html": (b"<title>diloco",),
}


class EarlierModels:
    """Keeps the model as earlier-N.safetensors, and its folder as earlier-N, before a launch writes a new one.

    It spares only a model that this launch has written, or one of the same command that was stopped before its end.
    """

    def __init__(self, options: LaunchOptions, say: Callable[[str], None]) -> None:
        self._options, self._say, self._command = options, say, digest_of(options)
        record = read_record(options.directory.interim_file)
        self._replaceable = record.get("model") if record.get("command") == self._command else None
        self._kept: list[Path] = []
        self._has_written = False

    def before_write(self) -> None:
        """Raises OSError if the model cannot be kept. It stays under its own name too, if the disk has hard links."""
        model = self._options.model
        if _fingerprint(model) in (None, self._replaceable):
            return
        self._kept.append(kept := _unused_name(model))
        try:
            os.link(model, kept)
        except OSError:
            model.rename(kept)
        self._replaceable = _fingerprint(kept)
        for folder in folders_in(model.parent)[:1]:
            try:
                shutil.copytree(folder, kept.with_suffix(""), symlinks=True, copy_function=_link_or_copy)
            except OSError:  # The disk is full.
                shutil.rmtree(kept.with_suffix(""), ignore_errors=True)
                move(folder, kept.with_suffix(""))

    def after_write(self) -> None:
        self._replaceable, self._has_written = _fingerprint(self._options.model), True

    def conclude(self, *, is_finished: bool) -> None:
        """Drops a kept model that equals the new one, and records whether the next launch may replace the new one."""
        options = self._options
        for kept in self._kept:
            with suppress(OSError):
                if filecmp.cmp(kept, options.model, shallow=False):
                    if folders_in(kept.parent):
                        shutil.rmtree(kept.with_suffix(""), ignore_errors=True)
                    kept.unlink()
                    is_finished = True  # It stays as worth keeping as it was.
            if kept.exists():
                folder = f", and its folder is {kept.with_suffix('')}" * kept.with_suffix("").exists()
                self._say(f"The earlier {options.model.name} is now {kept}{folder}.")
        if is_finished:
            options.directory.interim_file.unlink(missing_ok=True)
        elif self._has_written:
            write_record(options.directory.interim_file, model=self._replaceable, command=self._command)


def keep_foreign_result(run: RunDirectory, say: Callable[[str], None]) -> None:
    """Renames a file that the user or a script has saved under the name of a launch's result."""
    if (file := run.result_file).is_file() and not _is_ours(file):
        say(f"{file} is not a launch's, so it is now {file.rename(_unused_name(file))}.")


def withdraw_page(run: RunDirectory) -> None:
    """Moves the files of the last launch's dashboard to where the syncer continues them."""
    with suppress(OSError):
        run.dashboard.mkdir(exist_ok=True)
        for file in filter(_is_ours, (run.path / name for name in _OF_THE_PAGE)):
            move(file, run.dashboard / file.name)


def publish_page(run: RunDirectory) -> None:
    """Moves them back, unless the script has a file of that name."""
    for name in _OF_THE_PAGE:
        with suppress(OSError):
            if not os.path.lexists(run.path / name):
                move(run.dashboard / name, run.path / name)


def _is_ours(file: Path) -> bool:
    """Whether the file has what a launch writes under that name, or only the zeros that a power cut can leave."""
    with suppress(OSError):
        content = file.read_bytes()
        return all(mark in content for mark in _MARKS[file.name]) or not content.strip(b"\0")
    return False


def _unused_name(file: Path) -> Path:
    stem = "earlier" if file.suffix == ".safetensors" else f"earlier-{file.stem}"
    names = (file.with_stem(f"{stem}-{number}") for number in count(1))
    return next(one for one in names if not (one.exists() or one.with_suffix("").exists()))


def _fingerprint(file: Path) -> str | None:
    """Identifies a model by its size and both its ends, which unlike its time survive a copy. None if it is missing."""
    with suppress(FileNotFoundError), file.open("rb") as opened:
        first, size = opened.read(_SAMPLE_BYTES), opened.seek(0, os.SEEK_END)
        opened.seek(max(0, size - _SAMPLE_BYTES))
        return f"{size}-{hashlib.sha256(first + opened.read()).hexdigest()}"
    return None


def _link_or_copy(source: str, target: str) -> None:
    """Shares weights, which are replaced and never edited, and copies the small files."""
    with suppress(OSError):
        if os.path.getsize(source) > _SAMPLE_BYTES and not source.endswith(".json"):
            return os.link(source, target)
    shutil.copy2(source, target)
