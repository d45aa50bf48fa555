"""Sees to it that the newest weights are on some disk before the syncer, which alone has them, is stopped."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import Shards
from diloco._shards import Status

_POLL_S = 0.05
_AGAIN_S = 30.0
_ANSWER_S = 10.0
_NO_WEIGHTS = shutil.ignore_patterns("abandoned-*", "set-aside-*", "shard-*", "learners", "lock", "went-back.json")


def spare_places(options: LaunchOptions, lasting_host: bool) -> list[Path]:
    """Names for a new directory, on disks that may have room. A pod's own files end with the pod."""
    homes = [options.out]
    if lasting_host:
        homes += [".", os.path.expanduser("~"), os.environ.get("TMPDIR") or "/tmp"]
    name = f"diloco-rescue-{secrets.token_hex(3)}"
    return list(dict.fromkeys(Path(home).resolve() / name for home in homes if os.path.isdir(home)))


def move_off_full_disk(options: LaunchOptions, shards: Shards, index: int, places: list[Path]) -> str:
    """A shard that has died cannot start on a full disk, and only a running one gets the newest weights back from the
    learners. So it continues from a copy of its state. Returns a sentence if it has been moved."""
    folder = options.manifests[index].parent
    if index in shards.moved_to or _has_room(folder):
        return ""
    for place in (Path(f"{place}-state-{index}") for place in places):
        try:
            shutil.copytree(folder, place / folder.relative_to(options.out), ignore=_NO_WEIGHTS)
        except OSError:
            shutil.rmtree(place, ignore_errors=True)
            continue
        shards.move(index, place)
        return (
            f"Error: {shards.children[index].name} cannot write to {folder}, and stores its weights in {place} until "
            "this launch ends. Make room, stop the run, and launch it again."
        )
    return ""


def _has_room(folder: Path) -> bool:
    """For one more version."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        sizes = [one.stat().st_size for one in folder.iterdir() if one.is_file()]
        os.posix_fallocate(file.fileno(), 0, 2 * max([1, *sizes]))
        return True
    return False


def steps_behind(stored: Mapping[int, int], status: Status) -> int:
    """How many of the syncer's outer steps are lacking. `stored` has their number by fragment."""
    return sum(max(0, int(one["version"][1]) - stored.get(one["index"], 0)) for one in status["fragments"])


def secure_weights(
    options: LaunchOptions,
    shards: Shards,
    status: Status,
    places: list[Path],
    say: Callable[[str], None],
    abandoned: Callable[[], bool],
) -> Path | None:
    """Waits until the state directory has the versions of `status`, or returns the snapshot that has them instead."""
    try_at = 0.0
    while not abandoned() and all(child.returncode is None for child in shards.children):
        try:
            now = shards.status(_ANSWER_S)
        except (ConnectionError, ValueError):
            break
        stored = stored_steps(options)
        if not (steps_behind(stored, status) and steps_behind(stored, now)):  # a restarted shard may have less
            break
        if (now["storage"]["error"] or shards.moved_to) and time.monotonic() >= try_at:
            faults = []
            for place in places:
                try:
                    shards.snapshot(place)
                    return place
                except (OSError, ValueError) as error:
                    faults.append(str(error))
            if not try_at:
                say(
                    f"Error: the newest weights cannot be stored anywhere ({'; '.join(faults)}). The syncer keeps them "
                    f"and waits until you make room for {options.state}. `diloco export {shards.address} FILE` copies "
                    "them to another disk, and pressing Ctrl-C twice gives them up."
                )
            try_at = time.monotonic() + _AGAIN_S
        time.sleep(_POLL_S)
    return None


def stored_steps(options: LaunchOptions) -> dict[int, int]:
    steps: dict[int, int] = {}
    for file in options.manifests:
        with suppress(OSError, ValueError):  # it is being replaced
            fragments = json.loads(file.read_text())["manifest"]["fragments"]
            steps |= {index: files[0]["version"][1] for index, files in enumerate(fragments) if files}
    return steps
