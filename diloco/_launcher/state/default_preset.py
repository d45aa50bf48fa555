"""The preset of a launch whose user names none."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from diloco._base.light import light
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.changes import settings_at_last


def with_default_preset(options: LaunchOptions) -> LaunchOptions:
    """Names the preset for every shard, since one without files of its own cannot know that of a stored run."""
    if "preset" in options.given_settings:
        return options
    preset = _stored_settings(options).get("preset", light.DEFAULT_PRESET)
    return replace(options, settings=options.settings | {"preset": preset})


def _stored_settings(options: LaunchOptions) -> dict[str, str]:
    """Returns the run's settings. The event log still has them if the state is lost or damaged."""
    for directory in filter(None, (str(options.state), options.from_snapshot)):
        with suppress(ValueError, OSError):
            if stored := light.stored_settings(directory):
                return stored
    return settings_at_last("merge", options)
