"""`diloco ctl`: sends control commands to a running syncer."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

import diloco
from diloco._base.display.command import exits, settings_from
from diloco.cli.options import AnswerTimeout, KeyFile, SyncerKeyFile
from diloco.cli.target import find

_COMMANDS = ("set", "pause", "resume", "drain", "readmit")
_DEFAULT = "127.0.0.1:29400"


@exits("ctl", {ValueError: 2, TypeError: 2, ConnectionError: 1})
def give(
    command: Annotated[
        str,
        typer.Argument(
            metavar="[DIRECTORY] COMMAND", help="The --out of a launch, and then set, pause, resume, drain or readmit."
        ),
    ],
    what: Annotated[
        list[str] | None, typer.Argument(metavar="WHAT", help="NAME=VALUE pairs for set, or else a learner id.")
    ] = None,
    syncer: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The address of a syncer, in place of a directory.")
    ] = _DEFAULT,
    within_s: Annotated[
        float, typer.Option("--within-s", min=0.0, help="Seconds that a drained learner has to send its updates.")
    ] = 30.0,
    order_id: Annotated[
        str, typer.Option("--id", metavar="TEXT", help="An id for safe retries: each id runs only once.")
    ] = "",
    timeout_s: AnswerTimeout = 5.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
) -> int:
    """Change settings, pause or resume merging, or drain or readmit a learner. Give it the first site's
    directory, or run it on the syncer's machine or with the operator's key.
    """
    what = what or []
    if command not in _COMMANDS and (Path(command).is_dir() or (what and what[0] in _COMMANDS)):
        if syncer != _DEFAULT:
            raise ValueError(f"expected a directory or --syncer, got {command} and {syncer}; leave out one of them")
        syncer, (command, *what) = command, what or [""]
    settings, learner = _arguments(command, what)
    target = find(syncer, key_file, syncer_key_file, timeout_s)
    keys = {"key_file": target.key_file, "syncer_key_file": target.syncer_key_file}
    options = {"within_s": within_s, "order_id": order_id, "timeout_s": timeout_s, **keys}
    print(diloco.ctl(target.address, command, learner, **options, **settings))  # type: ignore[arg-type]
    return 0


def _arguments(command: str, what: list[str]) -> tuple[dict[str, str], str]:
    """Parses the words after a command into settings and the id of a learner."""
    if command == "set":
        return settings_from("set", what or [""]), ""
    if command in ("drain", "readmit"):
        if len(what) != 1:
            raise ValueError(f"{command}: expected the id of one learner, got {' '.join(what) or 'nothing'}")
        return {}, what[0]
    if command not in ("pause", "resume"):
        raise ValueError(f"expected set, pause, resume, drain or readmit, got '{command}'")
    if what:
        raise ValueError(f"{command}: expected nothing after it, got {' '.join(what)}; a directory goes before it")
    return {}, ""
