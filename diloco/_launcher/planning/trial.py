"""Runs a script for a few steps as one site of a launch would, to learn its model, its speed and its length."""

from __future__ import annotations

import os
import re
import signal
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, TypeVar

from diloco._base import run_state
from diloco._base.display.command import CommandError
from diloco._base.display.units import duration
from diloco._base.old_python import module_command
from diloco._launcher.clusters import local
from diloco._launcher.clusters.placement import Placement, Slot
from diloco._launcher.node.processes import descendants
from diloco._launcher.node.strays import no_process_left
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning import scratch
from diloco._launcher.planning.timed import Timed, read_timed
from diloco._launcher.shell.child import Child
from diloco._launcher.shell.islands import Islands
from diloco._launcher.shell.shards import SYNCER_PROGRAM, as_flags
from diloco._launcher.sites.keys import make_keys
from diloco._model.native import _C
from diloco._model.parameters import Spec

T = TypeVar("T")
_ASK_S, _POLL_S = 30.0, 0.05
_NO_TRACKERS = {
    "WANDB_MODE": "disabled",
    "COMET_START_ONLINE": "0",
    "NEPTUNE_MODE": "debug",
    "CLEARML_OFFLINE_MODE": "1",
}


class Trial(NamedTuple):
    specs: list[Spec]
    timed: Timed
    start_s: float  # until the first step begins
    tokens_per_step: float
    memory: int  # the sum of the peaks of the site's processes but the launcher and the syncer


def run_trial(options: LaunchOptions) -> Trial:
    """Raises CommandError with the script's last output if it fails. It leaves no file and no process."""
    with tempfile.TemporaryDirectory(prefix="diloco-trial-") as name, no_process_left():
        folder = Path(name).resolve()
        mirror = scratch.mirror(Path.cwd(), folder)
        wrapper = [*module_command()[1:], "diloco._launcher.planning.trial_rank", str(folder), str(mirror)]
        program = [*wrapper, *["--trainer"] * options.trainer, *options.program]
        options = replace(options, program=program, trainer=False, out=str(folder / "run"), shards=1, merge_device="")
        options.make_directory()
        make_keys(options.keys)
        syncer, address = _start_syncer(options)
        began_at = time.monotonic()
        learners = Islands(options, _placement(options, folder)).children(address, options.settings).values()
        for learner in learners:
            learner.start()
        timed = _wait_for(lambda: read_timed(folder), [syncer, *learners], options.hang_s)
        keys = str(options.keys / "operator.secret"), str(options.keys / "syncer.public")
        first = run_state.ask(address, _ASK_S, keys, need_all=True).learners[options.names[0]]
        # This process stands for those that a launch starts to fetch the model or to take a snapshot.
        memory = sum(_peak_memory(pid) for pid in (os.getpid(), *descendants()) if not _is_syncer(pid))
        specs = _C.run_layout(address, _ASK_S, keys) or []
        return Trial(specs, timed, max(0.0, timed.began_at - began_at), first.tokens / max(1, first.step), memory)


def _start_syncer(options: LaunchOptions) -> tuple[Child, str]:
    """It lacks a quorum, so no merge disturbs the timing, and it stores nothing."""
    endpoint = Path(options.out, "endpoint")
    flags = {"bind": "127.0.0.1:0", "endpoint_file": endpoint, "min_quorum": options.learners + 1}
    flags |= {"key_file": options.keys / "syncer.secret", "allow_list": options.keys / "allowed"}
    flags |= {"max_tokens": options.given_settings.get("max_tokens", 0), "preset": "auto"}
    command = [str(SYNCER_PROGRAM), "--launched", *as_flags({name: str(one) for name, one in flags.items()})]
    syncer = Child("the syncer", command, os.environ, options.log("syncer"), signal.SIGINT)
    syncer.start()
    return syncer, _wait_for(
        lambda: endpoint.read_text().strip() if endpoint.exists() else None, [syncer]
    ).removeprefix("tcp://")


def _placement(options: LaunchOptions, folder: Path) -> Placement:
    (folder / "tmp").mkdir()
    quiet = _NO_TRACKERS | scratch.caches_in(folder) | {"TMPDIR": str(folder / "tmp"), "PYTHONDONTWRITEBYTECODE": "1"}
    placed = local.placement(options)
    prefix = [*module_command(), "diloco._launcher.planning.confined", str(folder)] if scratch.can_confine() else []
    return replace(placed, slots=[Slot(prefix=prefix, variables=slot.variables | quiet) for slot in placed.slots])


def _wait_for(look: Callable[[], T | None], children: Sequence[Child], silence_s: float = 0.0) -> T:
    """Gives up once no child after the first has written anything for `silence_s`, unless that is 0."""
    heard_at = time.monotonic()
    while (found := look()) is None:
        if "".join(child.new_output() for child in children[1:]):
            heard_at = time.monotonic()
        elif silence_s and time.monotonic() > heard_at + silence_s:
            raise CommandError(
                f"the script has neither made its first steps nor printed anything for {duration(silence_s)}. If it "
                f"needs so long, give --model and --step-s. The end of its output:\n{children[1].last_output()}",
                1,
            )
        for child in children:
            if child.returncode:
                output = child.last_output()
                advice = "\nThe trial lets no program change your files. If the script must, give --model and --step-s."
                advice *= "Permission denied" in output
                raise CommandError(f"{child.name} has failed in the trial. The end of its output:\n{output}{advice}", 1)
        time.sleep(_POLL_S)
    return found


def _is_syncer(pid: int) -> bool:
    return os.path.realpath(f"/proc/{pid}/exe") == os.path.realpath(SYNCER_PROGRAM)


def _peak_memory(pid: int) -> int:
    with suppress(OSError):
        if found := re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
            return 1024 * int(found[1])
    return 0
