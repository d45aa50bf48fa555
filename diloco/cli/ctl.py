"""`diloco ctl`: orders to a running syncer, from its own machine."""

from __future__ import annotations

from typing import Annotated

import typer

import diloco
from diloco._tools.command import exits, settings_from
from diloco.cli.options import AnswerTimeout, KeyFile, SyncerKeyFile


@exits("ctl", {ValueError: 2, TypeError: 2, ConnectionError: 1})
def give(
    order: Annotated[str, typer.Argument(metavar="ORDER", help="set, pause, resume, drain or readmit.")],
    what: Annotated[
        list[str] | None, typer.Argument(metavar="WHAT", help="NAME=VALUE pairs for set, or else a learner id.")
    ] = None,
    syncer: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the syncer.")] = "127.0.0.1:29400",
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
    """Change settings, pause or resume merging, or drain or readmit a learner. Run it on the syncer's machine or with
    the operator's key.
    """
    settings, learner = _arguments(order, what or [])
    keys = {"key_file": key_file, "syncer_key_file": syncer_key_file}
    options = {"within_s": within_s, "order_id": order_id, "timeout_s": timeout_s, **keys}
    print(diloco.ctl(syncer, order, learner, **options, **settings))  # type: ignore[arg-type]
    return 0


def _arguments(order: str, what: list[str]) -> tuple[dict[str, str], str]:
    """Settings, and the name of a learner."""
    if order == "set":
        return settings_from("set", what or [""]), ""
    if order in ("drain", "readmit"):
        if len(what) != 1:
            raise ValueError(f"{order}: expected the id of one learner, got {' '.join(what) or 'nothing'}")
        return {}, what[0]
    if order not in ("pause", "resume"):
        raise ValueError(f"expected set, pause, resume, drain or readmit, got '{order}'")
    if what:
        raise ValueError(f"{order}: expected nothing after it, got {' '.join(what)}")
    return {}, ""
