"""Keeps a script's files as they are while its loop repeats an epoch, with weights that belong to a later one."""

from __future__ import annotations

import builtins
import inspect
import io
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from diloco.integrations._around import around
from diloco.integrations._unchanged.loop.source import Statement, is_installed

# The functions of os, each with the arguments whose files it changes. shutil and pathlib call them too.
_CHANGES = {"rename": (0, 1), "replace": (0, 1), "link": (1,), "symlink": (1,), "mkdir": (0,)}
_REMOVALS = ("remove", "unlink", "rmdir")
# These packages write where the script says. Others have caches and logs of their own, which must keep working.
_WRITERS = ("os", "shutil", "pathlib", "gzip", "zipfile", "numpy", "pandas", "joblib", "matplotlib", "PIL")


class Shield:
    """Diverts what would replace a file to a scratch folder, and leaves out what would move or remove one.

    The script may make new files, since it may read them again. close() can remove those.

    Attributes:
        covers_next_epoch: Whether the lines ahead of the batches, which the next epoch runs, are repeated too.
    """

    def __init__(self, loop: Statement, scratch: Path) -> None:
        self._loop, self._line_of_batches, self._scratch = loop, loop.frame.f_lineno, scratch
        self._made: set[Path] = set()
        self._hooks, self._is_open, self.covers_next_epoch = ExitStack(), True, False
        hooks: list[tuple[object, str, Callable[..., Any]]] = [(one, "open", self._open) for one in (builtins, io)]
        hooks += [(os, name, partial(self._change, changed)) for name, changed in _CHANGES.items()]
        hooks += [(os, name, self._remove) for name in _REMOVALS]
        for module, name, hook in hooks:
            self._hooks.callback(setattr, module, name, getattr(module, name))
            around(module, name, hook)

    def applies(self) -> bool:
        """Returns whether the caller is within a repeated epoch. The script may have left its loop."""
        node, frame = self._loop.node, inspect.currentframe()
        while frame and frame is not self._loop.frame:
            frame = frame.f_back
        first = node.lineno if self.covers_next_epoch else self._line_of_batches
        return self._is_open and frame is not None and first <= (frame.f_lineno or 0) <= (node.end_lineno or 0)

    @contextmanager
    def diverted(self, wanted: str | os.PathLike[str]) -> Iterator[str | os.PathLike[str]]:
        """Yields where to save in place of this file or folder. A folder afterwards gets the files that it lacks."""
        yield (place := self._destination(wanted))
        for saved in [] if place is wanted else list(Path(place).glob("*")):
            if self._may_change(target := _absolute(Path(wanted, saved.name))):
                with suppress(OSError):  # Another rank may move a folder of the same name.
                    shutil.move(saved, target)

    def close(self, *, keeps_new_files: bool) -> None:
        self._hooks.close()
        self._is_open = False  # A module that was imported meanwhile may have kept a hook.
        for path in [self._scratch, *(() if keeps_new_files else self._made)]:
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                path.unlink()

    def _destination(self, wanted: str | os.PathLike[str]) -> str | os.PathLike[str]:
        path = _absolute(wanted)
        if self._may_change(path) or not (path.is_dir() or (path.is_file() and path.stat().st_size)):
            return wanted  # An empty file is usually one that tempfile has just made.
        shutil.rmtree(self._scratch, ignore_errors=True)
        (self._scratch / path.name if path.is_dir() else self._scratch).mkdir(parents=True, exist_ok=True)
        return str(self._scratch / path.name)

    def _may_change(self, path: Path) -> bool:
        if not os.path.lexists(path):
            self._made.add(path)
        return not self._made.isdisjoint([path, *path.parents])

    def _is_the_scripts(self, *paths: Any) -> bool:
        frame = inspect.currentframe()
        frame = frame and frame.f_back and frame.f_back.f_back  # that of the hook's caller
        while frame and _package(frame.f_globals) in _WRITERS:
            frame = frame.f_back
        if not (frame and paths and all(isinstance(one, str | os.PathLike) for one in paths) and self.applies()):
            return False
        package = _package(frame.f_globals)
        is_library = package == "diloco" or is_installed(frame.f_code.co_filename)
        return not is_library or package == _package(self._loop.frame.f_globals)

    def _open(self, call: Callable[..., Any], /, file: Any, mode: str = "r", *more: Any, **named: Any) -> Any:
        is_shielded = "r" not in mode and self._is_the_scripts(file)
        return call(self._destination(file) if is_shielded else file, mode, *more, **named)

    def _change(self, changed: tuple[int, ...], call: Callable[..., None], /, *given: Any, **named: Any) -> None:
        paths = [one for at, one in enumerate(given) if at in changed]
        if not self._is_the_scripts(*paths) or all(self._may_change(_absolute(one)) for one in paths):
            call(*given, **named)

    def _remove(self, call: Callable[..., None], /, path: Any, *, dir_fd: int | None = None) -> None:
        if not self._is_the_scripts(path):
            call(path, dir_fd=dir_fd)
        elif os.path.lexists(whole := _absolute(path, dir_fd)) and self._may_change(whole):
            call(whole)


def _absolute(path: str | os.PathLike[str], dir_fd: int | None = None) -> Path:
    whole = Path("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", path)
    return whole.parent.resolve() / whole.name


def _package(of_module: dict[str, Any]) -> str:
    return str(of_module.get("__name__")).partition(".")[0]
