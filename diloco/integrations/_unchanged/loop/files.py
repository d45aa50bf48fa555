"""Makes a loop's files those of one run of its script, although several learners run it and repeat its epochs."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Any
from weakref import WeakKeyDictionary

from diloco._loop.handle import Ranks
from diloco._loop.toolkit import RunDirectory
from diloco.integrations._unchanged.loop.overlay import Overlay

# The libraries' own folders and files, which native code reads too.
_OF_LIBRARIES = re.compile(r".*cache.*|.*\.lock|torchinductor_.*|(site|dist)-packages|wandb|mlruns", re.IGNORECASE)
_CACHE_VARIABLE = re.compile(r".*_CACHE(_\w+)?|(HF|TORCH|TRITON)_HOME|TORCH_EXTENSIONS_DIR|MPLCONFIGDIR")
BYPASSED = ContextVar("bypassed", default=False)


@contextmanager
def bypass() -> Iterator[None]:
    """Lets this thread work on the real file system within the block."""
    token = BYPASSED.set(True)
    try:
        yield
    finally:
        BYPASSED.reset(token)


class Files:
    """Decides which of a script's changes are real, and gives it an overlay for the others.

    Only the site's first learner changes real files, and it lists them in a journal. Any other learner has a layer that
    lasts as long as its variables. Repeated epochs get a further layer, which is then thrown away. So does what a
    script does to the journal's files before its loop, such as beginning its log again.

    Attributes:
        handles: The files that the script has opened for writing, each with its path and the place that it has got.
    """

    def __init__(self, folder: Path, journal: Path, rank: str, *, leads: bool) -> None:
        folder = folder.resolve()
        self._journal, self._leads, self._own = journal, leads, [] if leads else [folder / "files"]
        self._before, self._repeated = folder / f".before-{rank}", folder / ".repeated"
        run = RunDirectory(folder.parents[1])
        own = (run.learners, run.learner_states.parent, run.weights, run.ledgers, run.script_results)
        self._record_file = str(run.record_file)  # The names of its drafts begin with this.
        self._work, self._home = Path.cwd(), Path(os.path.expanduser("~")).resolve()
        self._temporary = Path(os.environ.get("TMPDIR", "/tmp")).resolve()
        self._exempt, self._noted, self._noted_bytes = {folder, *own}, set[Path](), 0
        self._is_repeating: Callable[[], bool] | None = None
        self._has_begun = self._has_leftovers = False
        self.handles: WeakKeyDictionary[IO[Any], tuple[Path, Path]] = WeakKeyDictionary()
        shutil.rmtree(self._before, ignore_errors=True)

    @property
    def layers(self) -> list[Path]:
        if not self._has_begun:
            return [self._before] if self._noted else []
        return [self._repeated, *self._own] if self._is_repeating and self._is_repeating() else self._own

    @property
    def is_plain(self) -> bool:
        """Whether the script reads only real files."""
        return not (self._has_leftovers or self.layers)

    @property
    def unlisted(self) -> set[Path]:
        """The files that an overlay does not list, since the first learner may remove them at any moment."""
        return self.noted() if self._has_begun and self.layers else set()

    @bypass()
    def noted(self) -> set[Path]:
        """Returns the real paths that the loop has changed."""
        with suppress(OSError), self._journal.open("rb") as journal:
            journal.seek(start := self._noted_bytes)
            *names, _ = journal.read().split(b"\0")
            self._noted |= {Path(os.fsdecode(name)) for name in names}
            self._noted_bytes = start + sum(len(name) + 1 for name in names)
        return self._noted

    @bypass()
    def switch(self, is_repeating: Callable[[], bool] | None) -> None:
        """Begins repeated epochs, which last while `is_repeating`, or real ones. Open files go on in the new view."""
        self._has_begun, self._is_repeating = True, is_repeating
        self._has_leftovers |= is_repeating is not None
        self.flush()
        for file, (path, old) in list(self.handles.items()):
            with suppress(ValueError):  # It is closed.
                flags = fcntl.fcntl(file, fcntl.F_GETFL) | os.O_CREAT
                if (new := Overlay(self.layers).writable(path, keeps_content=True)) != old:
                    os.dup2(opened := os.open(new, flags, 0o666), file.fileno(), inheritable=False)
                    os.close(opened)
                    file.seek(0, os.SEEK_END)
                    self.handles[file] = path, new

    @bypass()
    def flush(self) -> None:
        """Writes what the first learner's open files have buffered, which a kill would lose."""
        for file, (path, _) in list(self.handles.items()) if self._leads else ():
            with suppress(ValueError):
                file.flush()
                self._note(path)

    @bypass()
    def discard(self, ranks: Ranks, *, own_too: bool = False) -> None:
        """Throws away the files of repeated epochs. All of `ranks` call it together."""
        self._has_leftovers = False
        ranks.gather(None)
        for layer in [self._before, self._repeated, *(self._own if own_too else ())]:
            shutil.rmtree(layer, ignore_errors=True)
        ranks.gather(None)

    def find(self, path: Path) -> Path:
        """Returns where a path is read. Variables that were not restored may name a file of a repeated epoch."""
        place = Overlay(self.layers).find(path)
        if self._has_leftovers and place == path and not os.path.lexists(place):
            return Overlay([self._repeated]).find(path)
        return place

    def exempt(self, path: Path) -> None:
        """Notes a temporary file or folder. Its name is unique, and native code may expect to find it."""
        self._exempt.add(path)

    def is_the_scripts(self, path: Path) -> bool:
        """Returns whether a path is a result of the script, and no device, cache, temporary file or part of the run."""
        if not self._exempt.isdisjoint([path, *path.parents]) or str(path).startswith(self._record_file):
            return False
        if os.path.exists(path) and not (path.is_file() or path.is_dir()):
            return False
        named = (value for name, value in os.environ.items() if _CACHE_VARIABLE.fullmatch(name))
        caches = (Path(value).resolve() for value in named if os.path.isabs(value))
        if any(path.is_relative_to(one) and not self._work.is_relative_to(one) for one in caches):
            return False
        # Folders that also contain the working directory say nothing about the path.
        places = [one for one in (path, *path.parents) if not self._work.is_relative_to(one)]
        return not any(map(self._is_of_a_library, places))

    def _is_of_a_library(self, place: Path) -> bool:
        if place.parent == self._home and place.name.startswith("."):
            return True
        return bool(_OF_LIBRARIES.fullmatch(place.name)) or (place.parent == self._temporary and _is_private(place))

    def overlay_for(self, path: Path) -> Overlay | None:
        """Returns the overlay in which the caller changes a path, or None if the change is real."""
        if not self.is_the_scripts(path):
            is_private = False
        elif not self._has_begun:
            is_private = any(one.is_relative_to(path) and _has_content(one) for one in self.noted())
        elif not (is_private := bool(self.layers)):
            self._note(path)
        view = Overlay(self.layers)
        return view if is_private or (self.layers and any(view.find(p) != p for p in (path, path.parent))) else None

    def _note(self, path: Path) -> None:
        if path not in self._noted:
            self._noted.add(path)
            with suppress(OSError):
                self._journal.parent.mkdir(exist_ok=True)
                with self._journal.open("ab") as journal:
                    journal.write(bytes(path) + b"\0")


def _has_content(path: Path) -> bool:
    with suppress(OSError):
        return path.stat().st_size > 0
    return False


def _is_private(folder: Path) -> bool:
    with suppress(OSError):
        return folder.stat().st_mode & 0o077 == 0
    return False
