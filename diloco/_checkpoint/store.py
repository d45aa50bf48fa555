"""A directory of checkpoints, each of which several ranks write without waiting for each other.

    WRITER@INCARNATION@SEQUENCE/manifest-RANK.json
                                SHA256.safetensors

A rank commits its manifest when its objects are on the disk, and a checkpoint is complete once it has all manifests.
Equal objects are hard links to one file. So the file system counts their references, and no writer waits for another.
"""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from diloco._base.light import light
from diloco._checkpoint import released
from diloco._checkpoint.atomic import replace_text, replacing, sha256_of, sync, write_hashed
from diloco._checkpoint.manifest import Checkpoint, Manifest, Metadata, Object, manifest_text, object_in, read_manifest

QUIET_S = 3.0  # The ranks of an island begin to write within this time.
_STUCK_S, _SLOWEST_BYTES_PER_S = 120.0, 10e6  # A live writer may show nothing while it copies, and during an fsync.
_URGENT = "urgent"

Content = Path | Sequence[bytes | memoryview] | Iterator[bytes | memoryview]


def read_checkpoint(path: Path) -> Checkpoint:
    """Reads the manifests. Raises FileNotFoundError if one is missing, and ValueError if one is damaged."""
    if released.is_released(path):
        return released.read(path)
    first = read_manifest(_manifest_file(path, 0))
    return Checkpoint(path, [first, *(read_manifest(_manifest_file(path, rank)) for rank in range(1, first.ranks))])


@dataclass(frozen=True)
class Store:
    """Lists and removes the checkpoints in one directory. A `Writer` adds them."""

    path: Path

    def checkpoints(self, on_damage: Callable[[str], None] = lambda _: None) -> list[Checkpoint]:
        """Lists the complete checkpoints, with the one that was committed last at the front."""
        found = []
        for path in [*released.files_beside(self.path), *sorted(self.path.glob("*@*@*"))]:
            try:
                found.append(read_checkpoint(path))
            except FileNotFoundError:
                continue
            except (OSError, ValueError) as error:
                on_damage(str(error))
        return sorted(found, key=lambda checkpoint: -checkpoint.generation)

    def incomplete(self) -> Iterator[Path]:
        """Yields the checkpoints that lack a manifest. One that cannot be read may yet be repaired, and is not such."""
        for path in list(self.path.glob("*@*@*")):
            try:
                read_checkpoint(path)
            except FileNotFoundError:
                yield path
            except (OSError, ValueError):
                continue

    def remove(self, checkpoint: Checkpoint) -> None:
        """Deletes a checkpoint. Its first manifest goes first, so a crash leaves none that only looks complete."""
        with suppress(OSError):
            _manifest_file(checkpoint.path, 0).unlink()
        shutil.rmtree(checkpoint.path, ignore_errors=True)
        for manifest in checkpoint.manifests:  # Some released formats have no directory.
            for one in manifest.objects.values():
                one.file.unlink(missing_ok=True)

    def await_writers(self) -> None:
        """Returns when no incomplete checkpoint is being written any more."""
        while any(map(_is_being_written, self.incomplete())):
            time.sleep(0.1)


class Writer:
    """Commits one rank's part of checkpoints. All ranks give the same `name` and `incarnation`."""

    def __init__(self, store: Store, name: str, incarnation: str, rank: int = 0, ranks: int = 1) -> None:
        self.store, self._name, self._incarnation, self._rank, self._ranks = store, name, incarnation, rank, ranks
        self.committed = 0  # the last sequence number

    def commit(
        self,
        sequence: int,
        contents: Mapping[str, Content],
        metadata: Metadata,
        fill: Callable[[Path], None] | None = None,
        replaces: Checkpoint | None = None,
    ) -> None:
        """Stores the objects and then their manifest. The ranks agree on a rising `sequence` for each checkpoint.

        A content that is a file may be moved into the store. A writer without other ranks may `fill` the checkpoint's
        folder with further files. One that `replaces` another takes its place in the order.
        After an OSError the earlier checkpoints are intact.
        """
        if sequence <= self.committed:
            return
        generation = 0
        if self._rank == 0:  # A large island would otherwise read every manifest once for each rank.
            self._remove_abandoned()
            # The clock covers a checkpoint that is unreadable for now, and the count a host whose clock is behind.
            generation = max([time.time_ns() // 1000, *(one.generation + 1 for one in self.store.checkpoints())])
        generation = replaces.generation + 1 if replaces else generation
        folder, objects = self.folder(sequence), {}
        file = _manifest_file(folder, self._rank)
        try:
            with self.working_on(sequence):
                for name, content in contents.items():
                    objects[name] = self._put(folder, content)
                if fill:
                    fill(folder)
                sync(self.store.path)
                sync(folder)
                replace_text(file, manifest_text(Manifest(objects, metadata, self._ranks, generation)))
        except Exception as error:
            if fill:
                shutil.rmtree(folder, ignore_errors=True)
            if isinstance(error, FileNotFoundError) and self.store.checkpoints():
                return  # Another writer has removed it in favour of a better one.
            for written in (file, *(one.file for one in objects.values())):
                written.unlink(missing_ok=True)
            raise
        self.committed = sequence

    @contextmanager
    def working_on(self, sequence: int, *, urgent: bool = False) -> Iterator[None]:
        """Holds a locked file by which others see that this rank is alive. `urgent` asks them for their parts."""
        (folder := self.folder(sequence)).mkdir(parents=True, exist_ok=True)
        if urgent:
            (folder / _URGENT).touch()
        sign = folder / f"writing-{secrets.token_hex(4)}"
        try:
            with sign.open("w") as opened:
                while light.try_lock(opened.fileno()) == "held":  # Somebody is just looking at it.
                    time.sleep(0.01)
                yield
        finally:
            sign.unlink(missing_ok=True)

    def is_urgent(self, sequence: int) -> bool:
        return os.path.exists(self.folder(sequence) / _URGENT)

    def folder(self, sequence: int) -> Path:
        return self.store.path / f"{self._name}@{self._incarnation}@{sequence}"

    def _put(self, folder: Path, content: Content) -> Object:
        """Stores an object. Unless it is a stream, nothing is written if the store has an equal one."""
        if isinstance(content, Iterator):
            return self._put_stream(folder, content)
        if not self._link(stored := object_in(folder, sha256_of(content))):
            with replacing(stored.file) as draft:
                if isinstance(content, Path):
                    content.rename(draft)
                else:
                    with draft.open("wb") as file:
                        file.writelines(content)
        return stored

    def _put_stream(self, folder: Path, pieces: Iterator[bytes | memoryview]) -> Object:
        draft = folder / f"stream.safetensors.tmp.{secrets.token_hex(4)}"
        try:
            if not self._link(stored := object_in(folder, write_hashed(draft, pieces))):
                sync(draft)
                draft.replace(stored.file)
            return stored
        finally:
            draft.unlink(missing_ok=True)

    def _link(self, wanted: Object) -> bool:
        """Makes the object a link to an equal and intact one. Returns False if the store or the disk offers none."""
        with suppress(OSError):
            for file in self.store.path.glob(f"*/{wanted.file.name}"):
                if not wanted._replace(file=file).fault():
                    with suppress(FileExistsError):  # Another rank has stored the same.
                        os.link(file, wanted.file)
                    return True
        return False

    def _remove_abandoned(self) -> None:
        """Deletes this writer's incomplete checkpoints, except those that other ranks may still be writing."""
        for folder in self.store.incomplete():
            name, incarnation, sequence = folder.name.rsplit("@", 2)
            if name == self._name and (incarnation != self._incarnation or int(sequence) < self.committed):
                shutil.rmtree(folder, ignore_errors=True)


def _manifest_file(folder: Path, rank: int) -> Path:
    return folder / f"manifest-{rank}.json"


def _is_being_written(folder: Path) -> bool:
    try:
        files = [one.lstat() for one in (folder, *folder.iterdir())]
        has_writer = any(map(_is_locked, folder.glob("writing-*")))
    except OSError as error:  # A file that has just gone shows progress too.
        return isinstance(error, FileNotFoundError) and folder.exists()
    patience_s = _STUCK_S + sum(one.st_size for one in files) / _SLOWEST_BYTES_PER_S if has_writer else QUIET_S
    return any(abs(time.time() - one.st_mtime) < patience_s for one in files)


def _is_locked(file: Path) -> bool:
    """Returns True also on a file system that has no locks."""
    with file.open() as opened:
        return light.try_lock(opened.fileno(), exclusive=False) != "locked"
