"""Writes the model at the end of a launch. Only the newest weights get the name model.safetensors."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from diloco._base.display import units
from diloco._base.light import light
from diloco._checkpoint.export.from_state import StoredWeights, UnreadableError
from diloco._checkpoint.links import target_of
from diloco._launcher.core.events import WriteModel
from diloco._launcher.core.view import Steps, lacking
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.rescue import SparePlaces


def stored_weights(options: LaunchOptions) -> tuple[Path, Steps]:
    """Returns the folder with the run's weights, and their steps.

    Raises OSError or ValueError if it is unreadable. A syncer stores the weights of a snapshot only once a learner has
    joined.
    """
    steps = light.stored_state(str(options.state))[0]
    if (origin := options.directory.origin()) and origin.folder.exists():
        of_origin = light.stored_state(str(origin.folder))[0]
        if len(steps) < len(of_origin):
            return origin.folder, of_origin
    return options.state, steps


def write_model(options: LaunchOptions, wanted: WriteModel, places: SparePlaces) -> tuple[list[str], list[str]]:
    """Exports the stored weights. Returns warnings followed by a sentence about the file, and what went wrong."""
    if not wanted.rescued:  # room was made at the last moment
        places.drop_rescued()
    faults = [_point_to(places.rescued, options)] if places.rescued else []
    again = f"`{shlex.join(['diloco', 'export', options.out, str(options.model)])}` tries again"
    again = "That launch also writes the model" if places.rescued else again
    with suppress(OSError):
        options.model.replace(options.outdated_model)
    try:
        source, stored = (places.rescued, {}) if places.rescued else stored_weights(options)
        weights = StoredWeights(source)
        write = partial(weights.export, extra_files=options.state)
        # Only reading them shows whether the newest versions are intact.
        file, why = _write_somewhere(write, options.outdated_model, places.new())
        if not wanted.current or lacking({index: steps for index, (_, steps) in enumerate(weights.versions)}, stored):
            return [], [*faults, *weights.damage, f"The older weights are in {file}"]
        file = file if why else file.replace(options.model)
    except (OSError, ValueError) as error:
        return [], [*faults, f"the model was not saved: {error}. {again}"]
    if why:
        faults.append(f"the model is in {file} on {socket.gethostname()}, and not in --out: {why}. {again}")
    size = units.size(file.stat().st_size)
    text = f"The trained parameters are in {file} ({size}), with the buffers and without large frozen tensors."
    return [*weights.damage, text], faults


def _point_to(rescued: Path, options: LaunchOptions) -> str:
    advice = "the same command takes them back"
    if not target_of(options.directory.rescued):
        advice = f"launch with --from-snapshot {shlex.quote(str(rescued))}, or the run continues from older weights"
    return (
        f"the newest weights could not be stored in {options.state}, and were rescued to {rescued} on "
        f"{socket.gethostname()}. Make room, and then {advice}"
    )


def _write_somewhere(write: Callable[[Path], None], wanted: Path, places: list[Path]) -> tuple[Path, str]:
    """Writes to the first place with room, or raises OSError. Returns the file, and why it is not in --out."""
    try:
        write(wanted)
    except UnreadableError:
        raise
    except OSError as error:
        for file in (place.with_suffix(".safetensors") for place in places):
            with suppress(OSError):
                write(file)
                return file, error.strerror or str(error)
        raise
    return wanted, ""
