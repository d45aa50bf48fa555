"""Where options come from: argument, then DILOCO_<NAME> in the environment, then the default."""

from __future__ import annotations

import enum
import os
import signal
import sys
from collections.abc import Mapping
from functools import cache
from typing import TypeAlias

from diloco._base import launch
from diloco._base.arguments import path
from diloco._base.errors import log_warning
from diloco._base.light import light

SettingValue: TypeAlias = str | int | float | bool | enum.Enum

NO_SYNCER = "none"  # The native client opens no socket for this address, so its learner trains alone.
_RENDEZVOUS_PORT = 29400
OWN_SETTINGS = ("staging_bytes", "staging_threads", "device_buffer_bytes")  # Learners do not get them from the syncer.
STACKS_SIGNAL = signal.SIGRTMIN + 7  # makes a launched process log its stacks; scripts use SIGUSR1 and SIGUSR2
# Variables that are no settings: the arguments of a learner, and what the build and the tests read.
_OTHER_VARIABLES = (
    *(name for name in launch.VARIABLES if name != "DILOCO_RUN_ID"),
    "DILOCO_PROXY_PASSWORD",
    "DILOCO_AWAIT_WEIGHTS",
    "DILOCO_TORCH_LIBRARY",
    "DILOCO_LOG_LEVEL",
    "DILOCO_BUILD_DIR",
    "DILOCO_SANITIZE",
    "DILOCO_SOAK",
)


@cache
def setting_defaults() -> Mapping[str, str]:
    return {info.name: info.default_value for info in light.settings_table()}


def setting_names() -> tuple[str, ...]:
    return tuple(setting_defaults())


def setting_texts(given: Mapping[str, SettingValue], function: str, arguments: tuple[str, ...]) -> dict[str, str]:
    """Checks settings and returns them as canonical text. An unknown name raises TypeError, as for any keyword."""
    for name in given:
        if name not in setting_names():
            near = light.suggest(name, [*setting_names(), *arguments])
            advice = f"did you mean {near}?" if near else "docs/reference/settings.md lists the settings"
            raise TypeError(f"{function} got an unexpected argument '{name}'; {advice}")
    return light.check_settings({name: setting_text(value) for name, value in given.items()})


def variable(name: str, default: str = "") -> str:
    """Returns the value of a variable without the white space around it. An empty variable counts as unset."""
    return os.environ.get(name, "").strip() or default


def document(file: str | os.PathLike[str], kind: str, most_mebibytes: int = 1) -> str:
    """Reads a TOML or JSON file as text. Raises ValueError if it is unreadable, too large or nested too deeply."""
    try:
        return light.read_document(os.fsencode(file), kind, most_mebibytes).decode()
    except UnicodeDecodeError as error:
        raise ValueError(f"the {kind} {os.fspath(file)} is not UTF-8 text: {error.reason}") from None


def environment_settings() -> dict[str, str]:
    """Returns the settings in DILOCO_* variables. Raises ValueError for an unknown one, and names the nearest."""
    return light.settings_from_environment(
        {name: value for name, value in os.environ.items() if name.startswith("DILOCO_")}, list(_OTHER_VARIABLES)
    )


def take_own_settings(texts: dict[str, str]) -> dict[str, int]:
    """Removes the settings that each learner chooses for itself from `texts`, and gives their values."""
    return {name: int(texts.pop(name, setting_defaults()[name])) for name in OWN_SETTINGS}


def torchrun_hint(port: int) -> str:
    """Returns advice to append to a message about a busy port, if torchrun may be what uses it."""
    if port != _RENDEZVOUS_PORT:
        return ""
    return f". Port {port} is also the default of torchrun's c10d rendezvous; give one of the two another port"


def launched() -> bool:
    """Returns whether `diloco launch` has started this process."""
    return launch.this_launch().is_launched


def argument(value: str | None, field: str, default: str) -> str:
    """Returns the given value, or else that field of the launch's description, or else the default.

    Under `diloco launch` the description wins, so that a script with a fixed address or id runs unchanged.
    """
    described: str = getattr(launch.this_launch(), field)
    if value is not None and launched() and described not in ("", value):
        text = "diloco launch replaces the script's %r by DILOCO_%s=%s"
        log_warning("argument-replaced", text, value, field.upper(), described)
        return described
    return value if value is not None else described or default


def key_files(
    key_file: str | os.PathLike[str] | None, syncer_key_file: str | os.PathLike[str] | None
) -> tuple[str, str]:
    """Returns the client's .secret file and the syncer's .public file, with "" for one that is not given."""
    return (
        light.link_target(path("key_file", key_file, launch.this_launch().key_file)),
        light.link_target(path("syncer_key_file", syncer_key_file, launch.this_launch().syncer_key_file)),
    )


def setting_text(value: SettingValue) -> str:
    numpy = sys.modules.get("numpy")  # the command line does not import it
    if numpy is not None and isinstance(value, numpy.generic):
        value = value.item()
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, enum.Enum):
        return str(value.value)
    return repr(value) if isinstance(value, float) else str(value)
