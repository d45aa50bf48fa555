"""`diloco stop`: ends a launch in order, so that its command can continue it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from diloco._base import run_state
from diloco._base.display.command import CommandError, exits
from diloco._base.errors import coded
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core.ranks import CUT_SHORT
from diloco._launcher.core.view import view_of
from diloco._launcher.state.presence import ask_to_stop, await_result
from diloco.cli import target

_ANSWER_S = 5.0


def _is_paused(out: Path) -> bool:
    """Returns whether a user has paused merging, perhaps to keep bad updates out.

    The launcher pauses only when the run is ending.
    """
    with suppress(ConnectionError, ValueError):
        syncer = target.find(str(out), None, None)
        view = view_of(run := run_state.ask(syncer.address, _ANSWER_S, syncer.keys, need_all=False))
        return any(shard.paused for shard in run.shards) and bool(view.connected) and not (view.final or view.stopping)
    return False


@exits("stop")
def stop(out: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The --out of a running launch.")]) -> int:
    """Stop a launched run, and wait until its model is saved. The same launch commands continue it.

    At the first site this stops all sites, and each gets the model. At a joined site it stops only that one.
    """
    run = RunDirectory(out)
    if not (out / "logs").is_dir():
        raise CommandError(f"expected the --out of a launch, and no launch has begun in '{out}' yet")
    if not run.stop_asked() and _is_paused(out):
        raise CommandError(
            "merging is paused, so a stop would lose the work since the pause. Give `diloco ctl DIRECTORY resume` at "
            "the first site, and stop again. To drop that work instead, end the launcher with Ctrl-C or SIGTERM",
            1,
        )
    try:
        asked = ask_to_stop(run)
    except OSError as error:
        raise CommandError(f"cannot write {run.stop_file}: {error.strerror}. Send the launcher SIGTERM", 1) from None
    if not asked:
        hints = {
            "job.sh": ". scancel ends a job that is still queued",
            "kubernetes.json": ". Try in the launcher's pod",
        }
        hint = next((text for name, text in hints.items() if (out / name).exists()), "")
        raise CommandError(f"no launch is running in {out}{hint}", 1)
    print(f"The launch in {out} is stopping. Ctrl-C ends only this wait.", flush=True)
    if not (result := await_result(run)):
        raise CommandError("the launcher has died, or does not respond. Its command continues the run", 1)
    if result["status"]:
        raise CommandError(f"the launch has ended with status {result['status']}; its output has the reason", 1)
    model = out / "model.safetensors"
    print(f"It has stopped, with the weights in {model}." if model.exists() else "It has stopped before it trained.")
    if how_to_load := result.get("how_to_load"):
        if result.get("working_directory") not in (None, str(Path.cwd())):
            print(f"The launcher's paths start from {result['working_directory']}.")
        print(how_to_load)
    if sites := result["sites_without_model"]:
        print(f"These sites have not confirmed that they got it: {', '.join(sites)}.")
    if result.get("cut_short"):
        raise CommandError(coded("stop-cut-short", f"a learner {CUT_SHORT}; the launch's output names it"), 1)
    return 0
