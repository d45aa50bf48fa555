"""The preset of a launch with --trainer whose user names none."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from diloco._base.light import light
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.changes import settings_at_last


def with_default_preset(options: LaunchOptions) -> LaunchOptions:
    """Gives a new run the preset auto, unless the user's settings contradict it. A stored run keeps its own."""
    if not options.trainer or "preset" in options.given_settings:
        return options
    preset = {"preset": _stored_settings(options).get("preset", "auto")}
    try:
        light.validate_settings(options.given_settings | preset)
    except ValueError:  # The launcher then warns that the run has no preset, or the syncer explains the fault.
        return options
    return replace(options, settings=options.settings | preset)


def _stored_settings(options: LaunchOptions) -> dict[str, str]:
    """Returns the run's settings. The event log still has them if the state is lost or damaged."""
    for directory in filter(None, (str(options.state), options.from_snapshot)):
        with suppress(ValueError, OSError):
            if stored := light.stored_settings(directory):
                return stored
    return settings_at_last("merge", options)
