"""diloco.snapshot(): collects a coloured cut of a running system into a folder."""

from __future__ import annotations

import glob
import json
import os
import shutil
import uuid
from collections.abc import Callable
from contextlib import ExitStack, closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from diloco._base import config, shard_status
from diloco._base.arguments import address, path, seconds, text
from diloco._checkpoint.atomic import sync, write_hashed
from diloco._checkpoint.snapshot import FORMAT, write_index
from diloco._learner.recovery.line import Line, chunks


def snapshot(
    syncer: str,
    folder: str | os.PathLike[str],
    *,
    patience_s: float = 60.0,
    key_file: str | os.PathLike[str] | None = None,
    syncer_key_file: str | os.PathLike[str] | None = None,
    progress: Callable[[str], None] = lambda _: None,
    learners: str = "*",
) -> dict[str, Any]:
    """Writes a consistent snapshot of the syncer and all learners while they train, as `diloco snapshot` does.

    Call it on the syncer's machine or with the operator's key, and not on a training thread, because learners answer at
    their steps. `folder` must not exist, and appears whole or not at all. `learners` is a shell pattern for the ids
    of those whose state it collects.

    Returns:
        The content of `snapshot.json`. It has the fragments' `versions` and the `learners` by id. `missing` has the
            reason for each learner that died or was silent for `patience_s` seconds.

    Raises:
        ConnectionError: The syncer is unreachable, refuses or is lost.
        OSError: The directory cannot be created.
        ValueError: The address or a key file is invalid.
    """
    syncer, patience_s = address("syncer", syncer), seconds("patience_s", patience_s, zero=False)
    if not callable(progress):
        raise TypeError(f"progress: expected a function that takes a line of text, got {progress!r}")
    target = Path(path("folder", folder))
    if target.exists():
        raise FileExistsError(f"'{target}' exists; a snapshot replaces nothing, so name a new directory")
    draft = target.with_name(f"{target.name}.partial-{os.getpid()}")
    try:
        draft.mkdir(parents=True)
    except OSError as error:
        raise OSError(f"'{target}' cannot be made ({error.strerror}); choose a writable directory") from error
    try:
        keys = config.key_files(key_file, syncer_key_file)
        shards = shard_status.ask(syncer, patience_s, keys, need_all=True)
        with ExitStack() as stack:
            lines = [stack.enter_context(closing(Line(shard.address, patience_s, keys))) for shard in shards]
            index = _collect(lines, draft, patience_s, progress, text("learners", learners))
        for name in ("lock", "manifest.before.json"):
            (draft / name).unlink(missing_ok=True)
        write_index(draft, index)
        draft.rename(target)
        sync(target.parent)
        for killed in target.parent.glob(f"{glob.escape(target.name)}.partial-*"):
            if killed.name.rpartition("-")[2].isdigit():
                shutil.rmtree(killed, ignore_errors=True)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return index


def _collect(
    lines: list[Line], draft: Path, patience_s: float, progress: Callable[[str], None], pattern: str
) -> dict[str, Any]:
    line, *others = lines  # the learners' state comes through the first shard
    cut = json.loads(line.begin_snapshot())
    cut["learners"] = [one for one in cut["learners"] if fnmatchcase(one["learner"], pattern)]
    for other in [json.loads(other.begin_snapshot(cut["colour"])) for other in others]:
        for key in ("versions", "outer_steps"):  # each shard has zeros for the fragments of the others
            cut[key] = list(map(max, cut[key], other[key]))
    merged: list[dict[int, int]] = []  # by fragment and incarnation

    def stored(table: list[tuple[int, int]]) -> None:
        merged.append(dict(table))
        progress(f"fragment {len(merged)} of {len(cut['versions'])}")

    line.collect_weights(others, json.dumps(cut), str(draft), stored)
    learners, missing = {}, {}
    for number, one in enumerate(sorted(cut["learners"], key=lambda one: one["learner"])):
        name, incarnation = one["learner"], one["incarnation"]
        progress(f"learner {number + 1} of {len(cut['learners'])}, '{name}'")
        wanted = {f"part-{part}": (part, "state") for part in range(one["parts"])} | {"schedule": (0, "schedule")}
        files = {}
        try:
            for stem, (part, parcel) in wanted.items():
                line.ask(incarnation, part, parcel)
                file = draft / f"learner-{number}-{stem}.safetensors"
                files[file.name] = write_hashed(file, chunks(line, patience_s))
                sync(file)
            learners[name] = {"files": files, "merged_to": [table.get(incarnation, 0) for table in merged]}
        except ConnectionError as error:
            missing[name] = str(error)
            for file in draft.glob(f"learner-{number}-*"):
                file.unlink()
    index = {"format": FORMAT, "id": uuid.uuid4().hex, "colour": cut["colour"], "versions": cut["versions"]}
    return index | {"learners": learners, "missing": missing}
