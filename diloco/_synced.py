"""Writes files so that they outlast a crash of the machine."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path


def write_synced(target: Path, pieces: Iterable[bytes | memoryview]) -> str:
    """On the disk when it returns their SHA-256."""
    digest = hashlib.sha256()
    with target.open("wb") as file:
        for piece in pieces:
            file.write(piece)
            digest.update(piece)
    sync(target)
    return digest.hexdigest()


@contextmanager
def replacing(target: Path) -> Iterator[Path]:
    """Gives the name of a draft, which replaces the target atomically if the block succeeds."""
    draft = target.with_name(f"{target.name}.tmp.{os.getpid()}")
    try:
        yield draft
        sync(draft)
        draft.replace(target)
    finally:
        draft.unlink(missing_ok=True)


def replace_synced(target: Path, text: str) -> None:
    """Readers see the old text or the new one."""
    draft = target.with_name(f".{target.name}.new")
    write_synced(draft, [text.encode()])
    draft.replace(target)
    sync(target.parent)


def sync(target: Path) -> None:
    descriptor = os.open(target, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def move_synced(source: Path, target: Path) -> str:
    """On the disk when it returns the file's SHA-256."""
    sync(source.rename(target))
    return _digest_of(target)


def fault_of(file: Path, sha256: str) -> str:
    """Empty if the file is as it was written."""
    try:
        return "" if _digest_of(file) == sha256 else f"'{file}' is damaged"
    except OSError as error:
        return f"'{file}' cannot be read ({error.strerror})"


def _digest_of(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()
