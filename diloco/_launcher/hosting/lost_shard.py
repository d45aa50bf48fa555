"""The first site's own copy of the global weights, which stands in for a shard whose host is lost.

A learner of the first site writes it when it closes, because from then on no running learner may hold those weights.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import NoReturn

from diloco._base.light import light
from diloco._checkpoint import copies
from diloco._checkpoint.manifest import Checkpoint
from diloco._checkpoint.store import Store
from diloco._launcher.core.view import Steps
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.presence import write_record
from diloco._launcher.state.site_copy import steps_of


def ask_for_copy(options: LaunchOptions, timeline: str) -> None:
    """Makes this site's learners write the copy when they close. Raises OSError."""
    if not (folder := options.directory.last_copy).record_file.exists():
        folder.path.mkdir(exist_ok=True)
        write_record(folder.record_file, timeline=timeline)


def drop_copy(options: LaunchOptions) -> None:
    shutil.rmtree(options.directory.last_copy.path, ignore_errors=True)


def copied_steps(options: LaunchOptions) -> dict[str, Steps]:
    """Returns the outer steps of the best copy, by its timeline."""
    return steps_of(Store(options.directory.last_copy.weights))


def restore_shard(options: LaunchOptions, shard: int) -> None:
    """Stores the copy's weights as those of a shard that is not running. Raises OSError."""
    try:
        light.store_lost_shard(str(options.state), shard, options.shards, str(_best(options).path))
    except ValueError as error:
        raise OSError(str(error)) from error


def export_copy(options: LaunchOptions, file: Path) -> str:
    """Writes the whole copy as a model, and returns a sentence about that."""
    try:
        copies.export_copy(_best(options), file)
    except (OSError, ValueError, LookupError) as error:
        return f"This site's own copy of the weights could not be written to {file}: {error}."
    return f"{file} has the weights with which this site's last learner ended."


def _best(options: LaunchOptions) -> Checkpoint:
    """An older copy would lack training that the launcher has counted on, so it never stands in for a damaged one."""

    def fail(fault: str) -> NoReturn:
        raise OSError(fault)

    return copies.intact_copy(Store(options.directory.last_copy.weights), fail) or fail("there is no copy")
