"""Copies objects between a state directory, a snapshot, a site and a syncer, whose files all have this interface."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from diloco._base.light import light
from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.client import Client

_PATIENCE_S = 120.0


class FileSource(Protocol):
    """Has files that never change in place. `manifest` has their stamps by name, in the order in which to copy them."""

    manifest: dict[str, int]

    def copy(self, name: str, draft: Path) -> None: ...


def copy_missing(source: FileSource, target: Path, names: Iterable[str] | None = None) -> None:
    """Gives a folder those of the objects, or of the named ones, that it lacks. Each appears whole or not at all."""
    for name in source.manifest if names is None else names:
        if not ((file := target / name).exists() and light.file_stamp(file.resolve()) == source.manifest[name]):
            target.mkdir(parents=True, exist_ok=True)
            with replacing(file) as draft:
                source.copy(name, draft)


class OnDisk:
    """Offers files with their stamps.

    A copy on the same disk is a hard link, which pins the object and takes no room.
    """

    def __init__(self, stamps: Mapping[Path, int]) -> None:
        self._files = {file.name: file for file in stamps}
        self.manifest = {file.name: stamp for file, stamp in stamps.items()}

    def copy(self, name: str, draft: Path) -> None:
        try:
            os.link(self._files[name].resolve(), draft)
        except OSError:
            shutil.copyfile(self._files[name], draft)


def weights_in(folder: Path) -> FileSource:
    """Opens one shard's state directory, or a snapshot. Its manifest comes last, and so commits a copy.

    Raises ValueError if no version of some fragment is there.
    """
    manifest, checksums = light.stored_objects(folder)
    fragments = {folder / name: checksum for name, checksum in checksums.items() if (folder / name).exists()}
    if lost := {name.split("-")[1] for name in checksums} - {file.name.split("-")[1] for file in fragments}:
        raise ValueError(f"expected a file fragment-{min(lost)}-* in '{folder}', and there is none")
    return OnDisk(fragments | {folder / manifest: light.file_stamp((folder / manifest).resolve())})


def connect_for_files(
    syncer: str, keys: tuple[str, str], incarnation: int = 0, while_waiting: Callable[[], None] = lambda: None
) -> Client:
    return Client(light.parse_endpoints(syncer)[0], keys, _PATIENCE_S, incarnation, while_waiting, resumes=True)


class AtSyncer:
    """The model's extra files at a running syncer, or the weights of a parked shard.

    Raises ConnectionError and ValueError, as its client does.
    """

    def __init__(self, syncer: str, keys: tuple[str, str], while_waiting: Callable[[], None] = lambda: None) -> None:
        self._client = connect_for_files(syncer, keys, while_waiting=while_waiting)
        rows = map(str.split, self._client.read("files").decode().splitlines())
        self.manifest = {name: int(stamp) for name, _, stamp in rows if Path(name).name == name}

    def copy(self, name: str, draft: Path) -> None:
        with draft.open("wb") as out:
            out.writelines(self._client.stream(f"files/{name}"))
        if light.file_stamp(draft) != self.manifest[name]:
            raise ConnectionError(f"{name} was replaced during its download, or is damaged; try again")
        with suppress(OSError):
            os.utime(draft, (0, 0))  # It must not pass for one that a learner of this launch has written.
