"""A disk for the state directory that can really be filled: a small tmpfs in a mount namespace of its own, which ends
with this process however that ends. Where the kernel grants none, a folder is put in the way of the next manifest."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from diloco._lab.testing import Process, ProcessError

_MOUNT = 'mount -t tmpfs -o size=8m tmpfs "$1" && echo mounted && exec cat'


class Disk:
    """Gives all shards a `path` that can be filled up. After close(), what they have stored is in `folder`."""

    def __init__(self, folder: Path, shards: int) -> None:
        folder.mkdir()
        self._folder = self.path = folder.resolve()
        self._holder = Process(["env", "unshare", "-rm", "sh", "-c", _MOUNT, "sh", str(self._folder)], name="disk")
        with suppress(ProcessError):
            self._holder.wait_line("mounted", stream="stdout")
            self.path = Path(f"/proc/{self._holder.pid}/root{self._folder}")
        self._mounted = self.path != self._folder
        self._ballast = self.path / "ballast"
        folders = [self.path / f"shard-{i}-of-{shards}" for i in range(shards)] if shards > 1 else [self.path]
        self._obstacles = [] if self._mounted else [one / "manifest.next.json" for one in folders]

    def fill(self) -> None:
        """Fills the disk. Call it repeatedly, because the syncer makes room by removing old versions."""
        for obstacle in self._obstacles:
            with suppress(OSError):
                obstacle.mkdir()
        if self._mounted:
            with suppress(OSError), self._ballast.open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 20))

    def free(self) -> None:
        for remove in (self._ballast.unlink, *(obstacle.rmdir for obstacle in self._obstacles)):
            with suppress(FileNotFoundError, NotADirectoryError):
                remove()

    def close(self) -> None:
        self.free()
        if self._mounted and self._holder.running:
            shutil.copytree(self.path, self._folder, dirs_exist_ok=True)
        self._holder.close()
