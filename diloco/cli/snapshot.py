"""`diloco snapshot`: the whole run into a folder, while it goes on.

Exit status: 0 written; 3 written without some learners; 1 no syncer, or it refuses; 2 arguments or directory.
"""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

import diloco
from diloco._base.display.command import CommandError, exits, handling, say
from diloco._base.display.metrics import nearest_text
from diloco._base.errors import counted
from diloco._base.light import light
from diloco._checkpoint.collect import snapshot
from diloco._checkpoint.export.extra_files import copy_extra_files, download_constants, download_template
from diloco.cli.options import KeyFile, Run, SyncerKeyFile
from diloco.cli.target import find, has_joined

_PROGRESS_S = 5.0


@exits("snapshot")
def run_snapshot(
    syncer: Run,
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="A new directory for the snapshot.")],
    patience_s: Annotated[
        float, typer.Option("--patience-s", min=0.1, help="Leave out a learner that is silent for this many seconds.")
    ] = 60.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
    learners: Annotated[
        str, typer.Option(metavar="PATTERN", help="Collect only these learners. 'learner-*' leaves out other sites.")
    ] = "*",
) -> int:
    """Write a consistent snapshot of the syncer and all learners while they train."""
    said = time.monotonic()

    def progress(text: str) -> None:
        nonlocal said
        if time.monotonic() >= said + _PROGRESS_S:
            said = time.monotonic()
            say("snapshot", text)

    try:
        target = find(syncer, key_file, syncer_key_file)
        keys = {"key_file": target.key_file, "syncer_key_file": target.syncer_key_file}
        with handling(signal.default_int_handler, signal.SIGTERM):  # like Ctrl-C, it leaves no partial directory
            index = snapshot(
                target.address, folder, patience_s=patience_s, progress=progress, learners=learners, **keys
            )
    except (OSError, ValueError) as error:
        raise CommandError(f"nothing was written: {error}", 1 if isinstance(error, ConnectionError) else 2) from None
    except KeyboardInterrupt:
        raise CommandError("nothing was written: interrupted", 130) from None
    try:
        if Path(syncer).is_dir() and not has_joined(Path(syncer)):
            copy_extra_files(Path(syncer), folder)
        elif download_constants(target.address, target.keys, folder):
            download_template(target.address, target.keys, folder)
    except (OSError, ValueError) as error:
        say("snapshot", f"it lacks the model's configuration, frozen weights or changed constants: {error}")
    for name, why in index["missing"].items():
        say(
            "snapshot",
            f"learner '{name}' is not in it ({why}); after a restore it takes another learner's optimizer state",
        )
    size = sum(file.stat().st_size for file in folder.iterdir())
    print(
        f"{folder}: {len(index['versions'])} fragments and {counted(len(index['learners']), 'learner')}, {size} bytes"
    )
    with suppress(OSError):  # The run may have ended since.
        status = diloco.status(target.address, key_file=target.key_file, syncer_key_file=target.syncer_key_file)
        if nearest := nearest_text(status, light.stored_state(folder)[1]):
            print(f"nearest metrics: {nearest}")
    return 3 if index["missing"] else 0
