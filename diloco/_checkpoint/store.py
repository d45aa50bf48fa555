"""A directory of checkpoints, each of which several ranks write without waiting for each other.

    WRITER@INCARNATION@SEQUENCE/manifest-RANK.json
                                SHA256.safetensors

A rank commits its manifest when its objects are on the disk, and a checkpoint is complete once it has all manifests.
Equal objects are hard links to one file. So the file system counts their references, and no writer needs a lock.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from diloco._checkpoint import released
from diloco._checkpoint.atomic import Chunks, replace_text, sha256_of, sync, write_hashed
from diloco._checkpoint.manifest import Checkpoint, Manifest, Metadata, Object, manifest_text, object_in, read_manifest

_QUIET_S = 3.0


def read_checkpoint(path: Path) -> Checkpoint:
    """Reads the manifests. Raises FileNotFoundError if one is missing, and ValueError if one is damaged."""
    if released.is_released(path):
        return released.read(path)
    first = read_manifest(_manifest_file(path, 0))
    return Checkpoint(path, [first, *(read_manifest(_manifest_file(path, rank)) for rank in range(1, first.ranks))])


@dataclass(frozen=True)
class Store:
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
        """Returns when no incomplete checkpoint has grown for a few seconds."""
        while any(map(_has_just_grown, self.incomplete())):
            time.sleep(0.1)


class Writer:
    """Commits one rank's part of checkpoints. All ranks give the same `name` and `incarnation`."""

    def __init__(self, store: Store, name: str, incarnation: str, rank: int = 0, ranks: int = 1) -> None:
        self.store, self._name, self._incarnation, self._rank, self._ranks = store, name, incarnation, rank, ranks
        self.committed = 0  # the last sequence number

    def commit(self, sequence: int, contents: Mapping[str, Path | Chunks], metadata: Metadata) -> None:
        """Stores the objects and then their manifest. The ranks agree on a rising `sequence` for each checkpoint.

        A content that is a file is moved into the store. After an OSError the earlier checkpoints are as they were.
        """
        if sequence <= self.committed:
            return
        generation = 0
        if self._rank == 0:  # A large island would otherwise read every manifest once for each rank.
            self._remove_abandoned()
            # The clock covers a checkpoint that is unreadable for now, and the count a host whose clock is behind.
            generation = max([time.time_ns() // 1000, *(one.generation + 1 for one in self.store.checkpoints())])
        folder, objects = self.store.path / f"{self._name}@{self._incarnation}@{sequence}", {}
        file = _manifest_file(folder, self._rank)
        folder.mkdir(parents=True, exist_ok=True)
        try:
            for name, content in contents.items():
                objects[name] = self._put(folder, content)
            sync(folder)
            sync(self.store.path)
            replace_text(file, manifest_text(Manifest(objects, metadata, self._ranks, generation)))
        except OSError as error:
            if isinstance(error, FileNotFoundError) and self.store.checkpoints():
                return  # Another writer has removed it in favour of a better one.
            for written in (file, *(one.file for one in objects.values())):
                written.unlink(missing_ok=True)
            raise
        self.committed = sequence

    def _put(self, folder: Path, content: Path | Chunks) -> Object:
        draft = folder / f"draft-{self._rank}"
        try:
            sha256 = sha256_of(content.rename(draft)) if isinstance(content, Path) else write_hashed(draft, content)
            if not self._link(stored := object_in(folder, sha256)):
                sync(draft)
                draft.replace(stored.file)
        finally:
            draft.unlink(missing_ok=True)
        return stored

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


def _has_just_grown(folder: Path) -> bool:
    with suppress(OSError):
        return any(abs(time.time() - one.stat().st_mtime) < _QUIET_S for one in (folder, *folder.iterdir()))
    return False
