"""Writes files so that a crash of the machine leaves either the old content or the new one."""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

Chunks = Iterable[bytes | memoryview]
# How mounted buckets refuse to rename a folder. Cloud Storage FUSE says EMFILE for one with too many files.
_NO_RENAME = (errno.ENOTSUP, errno.ENOSYS, errno.EXDEV, errno.EPERM, errno.EMFILE)
_WORTH_A_WRITE_BYTES = 1 << 20
_COMPLETING = ("manifest", "snapshot.json", "syncer.public")  # A folder counts as whole once it has such a file.


@contextmanager
def replacing(target: Path, *, durable: bool = True) -> Iterator[Path]:
    """Yields the name of a draft, which replaces the target if the block succeeds.

    Without `durable` it does not wait for the disk. That suits a file that is soon written again.
    """
    draft = target.with_name(f"{target.name}.tmp.{secrets.token_hex(4)}")  # Hosts may have equal process ids.
    try:
        yield draft
        if durable:
            sync(draft)
        draft.replace(target)
        if durable and os.access(target.parent, os.R_OK):
            sync(target.parent)
    finally:
        draft.unlink(missing_ok=True)


def replace_text(target: Path, text: str, *, durable: bool = True) -> None:
    with replacing(target, durable=durable) as draft:
        draft.write_bytes(text.encode())


def move(source: Path, target: Path) -> Path:
    """Renames a file or a folder, and returns the target.

    Where a folder cannot be renamed, its files move one by one, and the one that completes it comes last.
    """
    try:
        return source.rename(target)
    except OSError as error:
        if error.errno not in _NO_RENAME or source.is_symlink() or not source.is_dir():
            raise
        if source.stat().st_dev != target.parent.stat().st_dev:
            raise
    target.mkdir(exist_ok=True)
    for entry in sorted(source.iterdir(), key=lambda one: (one.name.startswith(_COMPLETING), one.name)):
        move(entry, target / entry.name)
    with suppress(FileNotFoundError):  # In a bucket a folder may vanish with its last file.
        source.rmdir()
    return target


def renew(file: Path) -> None:
    """Gives a file the present time. Where times cannot be set, it writes the file's first byte again."""
    before = file.stat().st_mtime_ns
    with suppress(OSError):
        os.utime(file)
    if file.stat().st_mtime_ns == before:
        with file.open("r+b", buffering=0) as opened:
            os.pwrite(opened.fileno(), opened.read(1) or b"\n", 0)


def sync(target: Path) -> None:
    """Waits until a file's content or a directory's entries are on the disk."""
    descriptor = os.open(target, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):  # Some mounts cannot sync a directory.
            raise
    finally:
        os.close(descriptor)


def write_behind(file: BinaryIO, data: bytes | memoryview) -> None:
    """Writes, and lets the disk begin at once. Linux would otherwise leave it idle until the file is synced."""
    start = file.tell()
    if (size := file.write(data)) >= _WORTH_A_WRITE_BYTES:
        os.posix_fadvise(file.fileno(), start, size, os.POSIX_FADV_DONTNEED)


def write_hashed(draft: Path, chunks: Chunks) -> str:
    """Writes the chunks, and returns their SHA-256."""
    digest = hashlib.sha256()
    with draft.open("wb") as file:
        for chunk in chunks:
            write_behind(file, chunk)
            digest.update(chunk)
    return digest.hexdigest()


def sha256_of(content: Path | Chunks) -> str:
    if isinstance(content, Path):
        with content.open("rb") as opened:
            return sha256_of(iter(lambda: opened.read(1 << 18), b""))
    digest = hashlib.sha256()
    for chunk in content:
        digest.update(chunk)
    return digest.hexdigest()
