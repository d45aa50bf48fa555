"""Writes the model at the end of a launch. Only the newest weights get the name model.safetensors."""

from __future__ import annotations

import shlex
import shutil
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from diloco._errors import counted
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.rescue import steps_behind, stored_steps
from diloco._shards import Status
from diloco._tools import units


def save_model(
    options: LaunchOptions, status: Status, rescued: Path | None, places: list[Path], say: Callable[[str], None]
) -> str:
    """What went wrong, or "". `status` is the syncer's last, and `places` are tried if --out has no room."""
    from diloco._native import _C
    from diloco._tools.weights_file import write_safetensors

    if rescued and not steps_behind(stored_steps(options), status):  # room was made at the last moment
        shutil.rmtree(rescued, ignore_errors=True)
        rescued = None
    faults = [_point_to(rescued, options)] if rescued else []
    source = rescued or _source(options)
    again = f"`{shlex.join(['diloco', 'export', str(source), str(options.model)])}` tries again"
    again = "That launch also writes the model" if rescued else again
    with suppress(OSError):
        options.model.replace(options.outdated_model)
    try:
        weights, versions, damage = _C.read_stored_weights(str(source))
        for text in damage:
            say(text)
        if lack := _lack(versions, status):
            faults.append(f"the newest weights were not stored, so there is no {options.model}: {lack}")
            write_safetensors(options.outdated_model, weights)
            return "\n".join([*faults, f"The older weights are in {options.outdated_model}."])
        file, why = _write_somewhere(lambda file: write_safetensors(file, weights), options, places)
    except (OSError, ValueError) as error:
        return "\n".join([*faults, f"the model was not saved: {error}. {again}"])
    if why:
        faults.append(f"the model is in {file} on {socket.gethostname()}, and not in --out: {why}. {again}")
    else:
        options.outdated_model.unlink(missing_ok=True)
    size = units.size(file.stat().st_size)
    say(f"The trained parameters are in {file} ({size}), with the buffers and without frozen parameters.")
    return "\n".join(faults)


def _source(options: LaunchOptions) -> Path:
    """A syncer stores the weights of a snapshot only once a learner has joined."""
    origin = options.directory.origin()
    stored = any(options.state.glob("fragment-*")) or any(options.state.glob("shard-*/fragment-*"))
    return origin.folder if origin and not stored else options.state


def _lack(versions: list[tuple[int, int]], status: Status) -> str:
    error = status["storage"]["error"]
    if behind := steps_behind({index: steps for index, (_, steps) in enumerate(versions)}, status):
        return f"the state lacks {counted(behind, 'merged round')} ({error or 'the syncer did not stop in order'})"
    return f"no round could end since the storage failed ({error})" if status["storage"]["rounds_wait"] else ""


def _point_to(rescued: Path, options: LaunchOptions) -> str:
    try:
        options.directory.rescued.symlink_to(rescued)
        advice = "the same command takes them back"
    except OSError:
        advice = f"launch with --from-snapshot {shlex.quote(str(rescued))}, or the run continues from older weights"
    return (
        f"the newest weights could not be stored in {options.state}, and were rescued to {rescued} on "
        f"{socket.gethostname()}. Make room, and then {advice}"
    )


def _write_somewhere(write: Callable[[Path], None], options: LaunchOptions, places: list[Path]) -> tuple[Path, str]:
    """The file, and why it is not in --out. OSError if no place has room."""
    try:
        write(options.model)
    except OSError as error:
        for file in (place.with_suffix(".safetensors") for place in places):
            with suppress(OSError):
                write(file)
                return file, error.strerror or str(error)
        raise
    return options.model, ""
