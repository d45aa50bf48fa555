"""Tries at the start whether the file system of --out can hold a run. A mounted bucket may not."""

from __future__ import annotations

import errno
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import coded


def check_file_system(out: Path) -> None:
    """Raises CommandError if it lacks an operation for which a run has no substitute."""
    file, draft = (out / f".probe-{secrets.token_hex(4)}" for _ in range(2))
    needs: dict[str, Callable[[], object]] = {
        "create a file": lambda: [one.write_bytes(b"probe") for one in (file, draft)],
        "append to a file": lambda: _write(draft, "ab"),
        "write into the middle of a file": lambda: _write(draft, "r+b", 1),
        "replace a file by renaming another": lambda: draft.replace(file),
        "remove a file": file.unlink,
    }
    try:
        for need, attempt in needs.items():
            try:
                attempt()
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):  # A run has its own ways with a full disk.
                    return
                text = (
                    f"--out: expected a directory in which a run can {need}, and {out} refuses that "
                    f"({error.strerror}). Mount it so that it can, or use a local --out and copy that after a stop"
                )
                raise CommandError(coded("start-refused", text), 1) from None
    finally:
        for one in (file, draft):
            with suppress(OSError):
                one.unlink()


def _write(file: Path, mode: str, offset: int = 0) -> None:
    with file.open(mode) as opened:
        opened.seek(offset)
        opened.write(b"probe")
