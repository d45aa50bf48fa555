"""diloco.snapshot(): collects a consistent snapshot of a running system into a folder."""

from __future__ import annotations

import glob
import json
import os
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from contextlib import closing
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from diloco._base import config, run_state, shard_status
from diloco._base.arguments import address, path, seconds, text
from diloco._base.interruptible import interruptible, started
from diloco._base.light import light
from diloco._checkpoint.atomic import move, sync, write_hashed
from diloco._checkpoint.client import Client, Request
from diloco._checkpoint.snapshot import FORMAT, write_index

_KEEP_ALIVE_S = 1.0  # A shard drops its cut after a silent minute, and a large fragment may take longer to write.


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
            reason for each learner that died or was silent for `patience_s` seconds, and for four of its steps.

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
        run_state.ask_of_one_run(syncer, patience_s, keys, need_all=True)
        with closing(_Collector(draft, progress)) as collector:
            for shard in shard_status.addresses(syncer):
                collector.connect(shard, keys, patience_s)
            index = collector.collect(text("learners", learners))
        for name in ("lock", "manifest.before.json"):
            (draft / name).unlink(missing_ok=True)
        for file in draft.glob("learner-*"):  # Only now, because the syncer would not wait for a slow disk.
            sync(file)
        write_index(draft, index)
        move(draft, target)
        sync(target.parent)
        for killed in target.parent.glob(f"{glob.escape(target.name)}.partial-*"):
            if killed.name.rpartition("-")[2].isdigit():
                shutil.rmtree(killed, ignore_errors=True)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return index


class _Collector:
    """Reads the objects of one snapshot into a folder. The shards hold the snapshot until it is closed."""

    def __init__(self, draft: Path, progress: Callable[[str], None]) -> None:
        self._draft, self._progress = draft, progress
        self._shards: list[Client] = []

    def connect(self, address: str, keys: tuple[str, str], patience_s: float) -> None:
        self._shards.append(interruptible(partial(Client, address, keys, patience_s, while_waiting=self._keep_alive)))

    def close(self) -> None:
        while self._shards:
            self._shards.pop().close()

    def collect(self, pattern: str) -> dict[str, Any]:
        """Stores the weights and the learners whose ids match, and returns the index."""
        cut = self._begin()
        cut["learners"] = [one for one in cut["learners"] if fnmatchcase(one["learner"], pattern)]
        merged, learners, missing = self._store_weights(cut), {}, {}
        for number, one in enumerate(sorted(cut["learners"], key=lambda one: one["learner"])):
            name, merged_to = one["learner"], [table.get(one["incarnation"], 0) for table in merged]
            self._progress(f"learner {number + 1} of {len(cut['learners'])}, '{name}'")
            try:
                learners[name] = {"files": dict(self._store_learner(number, one)), "merged_to": merged_to}
            except ConnectionError as error:
                missing[name] = str(error)
                for file in self._draft.glob(f"learner-{number}-*"):
                    file.unlink()
        index = {"format": FORMAT, "id": uuid.uuid4().hex, "colour": cut["colour"], "versions": cut["versions"]}
        return index | {"learners": learners, "missing": missing, "time": time.time()}

    def _keep_alive(self) -> None:
        for shard in self._shards:
            shard.keep_alive()

    def _begin(self) -> dict[str, Any]:
        cut: dict[str, Any] = json.loads(self._shards[0].read("snapshot/index/0"))
        for shard in self._shards[1:]:
            other = json.loads(shard.read(f"snapshot/index/{cut['colour']}"))
            for key in ("versions", "outer_steps"):  # Each shard has zeros for the fragments of the others.
                cut[key] = list(map(max, cut[key], other[key]))
        return cut

    def _store_weights(self, cut: dict[str, Any]) -> list[dict[int, int]]:
        """Writes a state directory. Returns how far each fragment contains each incarnation."""
        merged, reading, done = [], threading.Lock(), threading.Event()

        def pieces_of(shard: int, name: str) -> Iterator[tuple[int, bytes]]:
            with reading:
                self._shards[shard].ask(Request(f"snapshot/{name}"))
                yield from ((piece.size, piece.data) for piece in self._shards[shard].pieces())

        def keep_alive_while_writing() -> None:
            while not done.wait(_KEEP_ALIVE_S):
                if reading.acquire(blocking=False):
                    try:
                        self._keep_alive()
                    finally:
                        reading.release()

        def stored(table: list[tuple[int, int]]) -> None:
            merged.append(dict(table))
            self._progress(f"fragment {len(merged)} of {len(cut['versions'])}")

        keeping_alive = started(keep_alive_while_writing)
        try:
            light.store_snapshot(len(self._shards), pieces_of, json.dumps(cut), str(self._draft), stored)
        finally:
            done.set()
            wait([keeping_alive])
        while len(self._shards) > 1:  # The learners' state comes through the first shard.
            self._shards.pop().close()
        return merged

    def _store_learner(self, number: int, learner: dict[str, Any]) -> Iterator[tuple[str, str]]:
        """Writes a learner's objects, and yields the name and the checksum of each file."""
        names = {f"part-{part}": f"{part}/state" for part in range(learner["parts"])} | {"schedule": "0/schedule"}
        for stem, name in names.items():
            file = self._draft / f"learner-{number}-{stem}.safetensors"
            pieces = self._shards[0].stream(f"snapshot/learners/{learner['incarnation']}/{name}", learner["step_s"])
            yield file.name, write_hashed(file, pieces)
