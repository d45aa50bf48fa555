"""Keeps what a script saves below its working directory, which in a pod would end with the pod."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from diloco._base.errors import log_warning
from diloco._checkpoint.atomic import replacing

_EVERY_S = 60.0

Stamps = dict[Path, tuple[int, int]]  # the time and the size of each file, by its relative path


@contextmanager
def mirrored_in(store: Path, on_loss: Callable[[], None]) -> Iterator[None]:
    """Brings back the files of earlier pods, and copies new ones to `store` every minute and at the end of the block.

    It calls `on_loss` if the last copy fails, and raises OSError if it cannot bring the files back.
    """
    here, ended = Path.cwd(), threading.Event()
    present, kept = _stamps(here), _stamps(store)
    of_image = {name: present[name] for name in present.keys() - kept.keys()}  # The script may have run in this pod.

    def mirror() -> None:
        saved = {name: stamp for name, stamp in _stamps(here).items() if of_image.get(name) != stamp}
        stored = _stamps(store)
        _copy([name for name, stamp in saved.items() if stored.get(name) != stamp], here, store)
        for name in stored.keys() - saved.keys():  # such as a checkpoint that the script has replaced by a newer one
            (store / name).unlink()
            with suppress(OSError):  # The folder has other files.
                for folder in name.parents[:-1]:
                    (store / folder).rmdir()

    def is_mirrored() -> bool:
        try:
            mirror()
        except OSError as error:
            log_warning("files-not-kept", "the script's files could not be copied to %s: %s", store, error)
            return False
        return True

    def follow() -> None:
        while not ended.wait(_EVERY_S):
            is_mirrored()

    _copy([name for name, stamp in kept.items() if stamp > present.get(name, (0, 0))], store, here)
    (thread := threading.Thread(target=follow, name="diloco-files", daemon=True)).start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        if not is_mirrored():
            on_loss()


def _stamps(root: Path) -> Stamps:
    """Lists the files below a folder, without caches, hidden folders and mounted volumes."""
    found: Stamps = {}
    for parent, folders, names in os.walk(root):
        folders[:] = [one for one in folders if one[0] != "." and one != "__pycache__"]
        folders[:] = [one for one in folders if not os.path.ismount(os.path.join(parent, one))]
        for file in (Path(parent, name) for name in names):
            with suppress(OSError):
                if file.is_file():
                    found[file.relative_to(root)] = (stat := file.stat()).st_mtime_ns, stat.st_size
    return found


def _copy(names: list[Path], source: Path, target: Path) -> None:
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileNotFoundError), replacing(target / name) as draft:  # The script may have removed it.
            shutil.copy2(source / name, draft)
