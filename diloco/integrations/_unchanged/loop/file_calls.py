"""Passes Python's calls on files through a script's view of them. pathlib, glob and most of shutil build on these."""

from __future__ import annotations

import builtins
import errno
import glob
import os
import pathlib
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from functools import partial, update_wrapper
from itertools import product
from pathlib import Path
from types import ModuleType
from typing import Any

import safetensors
import torch

from diloco.integrations._unchanged.loop.files import BYPASSED, Files, bypass
from diloco.integrations._unchanged.loop.overlay import Overlay

_Call = Callable[..., Any]
# This class has bound the functions that pathlib calls: all of them in Python 3.10, and those of Path.glob() in 3.13.
_BINDER = getattr(pathlib, "_NormalAccessor", None) or getattr(glob, "_StringGlobber", None)
_ALIASES = {"open": ("bltn_open", "_builtin_open")}  # in tarfile and in bz2
_NATIVE = ("posix", "_io")  # The import system calls these modules.


class FileCalls:
    """Replaces the functions. Until a script is known to have a loop, it only watches open().

    Making a folder that exists or removing a file that does not is no error, if another learner or an earlier
    incarnation may have done it already.
    """

    def __init__(self, files: Files) -> None:
        self._files, self._hooks = files, ExitStack()
        self._from_before_restart = set(files.noted())
        self._hook(builtins, "open", self._open)
        if self._from_before_restart:
            self.replace_all()

    def replace_all(self) -> None:
        self._hook(os, "open", self._open_descriptor)
        self._hook(os, "stat lstat access readlink", self._read)
        self._hook(os, "listdir scandir", self._list)
        self._hook(os, "chmod chown utime truncate", self._edit)
        self._hook(os, "mkdir", self._make_folder)
        self._hook(os, "remove unlink rmdir", self._remove)
        self._hook(os, "rename replace", self._move)
        self._hook(os, "link symlink", self._link)
        self._hook(shutil, "rmtree", self._remove)
        self._hook(shutil, "copystat", self._copy_status)
        self._hook(torch, "load", self._read)  # These read in native code.
        self._hook(safetensors, "safe_open", self._read)
        if hub := sys.modules.get("transformers.utils.hub"):
            self._hook(hub, "cached_file", self._find_pretrained)

    def close(self) -> None:
        self._hooks.close()

    def destination(self, given: Any, *, keeps_content: bool = False) -> Any:
        """Returns where the caller writes in place of a path."""
        with bypass():
            view = self._files.overlay_for(path := _absolute(given))
            return str(view.writable(path, keeps_content=keeps_content)) if view else given

    def _hook(self, home: ModuleType, names: str, handle: _Call) -> None:
        """Replaces functions in their module, and in those that have imported them."""
        modules = [vars(one) for key, one in [*sys.modules.items()] if type(one) is ModuleType and key not in _NATIVE]
        for name in names.split():
            if not isinstance(former := getattr(home, name), _Hook):
                hook = update_wrapper(_Hook(_dispatch, handle, former), former, updated=())
                hook.__module__ = home.__name__
                for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
                    able.update([hook] if former in able else [])
                for module, alias in product(modules, (name, *_ALIASES.get(name, ()))):
                    if module.get(alias) is former:
                        module[alias] = hook
                        self._hooks.callback(module.__setitem__, alias, former)
                if former is getattr(_BINDER, name, _Hook):
                    setattr(_BINDER, name, staticmethod(hook))
                    self._hooks.callback(setattr, _BINDER, name, staticmethod(former))

    def _source(self, given: Any, *, follows: bool = True) -> Any:
        if self._files.is_plain:
            return given
        place = self._files.find(path := _absolute(given, follows=follows))
        return given if place == path else str(place)

    def _read(self, call: _Call, given: Any, /, *more: Any, **named: Any) -> Any:
        follows = named.get("follow_symlinks", call.__name__ not in ("lstat", "readlink"))
        return call(self._source(given, follows=follows), *more, **named)

    def _find_pretrained(self, call: _Call, folder: Any, /, filename: str, **named: Any) -> Any:
        place = self._source(file := os.path.join(folder, named.get("subfolder") or "", filename))
        return place if place != file and os.path.isfile(place) else call(folder, filename, **named)

    def _list(self, call: _Call, given: Any) -> Any:
        if not self._files.layers:
            return call(self._source(given))
        found = Overlay(self._files.layers).entries(_absolute(given), self._files.unlisted)
        return list(found) if call.__name__ == "listdir" else _Scan(_OverlayEntry(given, one) for one in found.values())

    def _open(self, call: _Call, given: Any, /, mode: str = "r", *more: Any, **named: Any) -> Any:
        if "r" in mode and "+" not in mode:
            return call(self._source(given), mode, *more, **named)
        file = call(place := self.destination(given, keeps_content=not {"w", "x"} & set(mode)), mode, *more, **named)
        if self._files.is_the_scripts(path := _absolute(given)):
            self._files.handles[file] = path, _absolute(place)
        return file

    def _open_descriptor(self, call: _Call, given: Any, /, flags: int, *more: Any, **named: Any) -> Any:
        if flags & os.O_EXCL and more == (0o600,):  # as tempfile creates a file
            self._files.exempt(_absolute(given))
        return (self._edit if flags & (os.O_ACCMODE | os.O_CREAT) else self._read)(call, given, flags, *more, **named)

    def _edit(self, call: _Call, given: Any, /, *more: Any, **named: Any) -> Any:
        return call(self.destination(given, keeps_content=True), *more, **named)

    def _copy_status(self, call: _Call, given: Any, /, dst: Any, **named: Any) -> None:
        if not self._files.overlay_for(_absolute(dst, follows=False)):
            call(self._source(given), dst, **named)

    def _make_folder(self, call: _Call, given: Any, /, *more: Any, **named: Any) -> None:
        if more == (0o700,) and not os.path.lexists(given):  # as tempfile creates a folder
            self._files.exempt(_absolute(given))
        place = self.destination(given)
        may_exist = place is not given or _absolute(given) in self._from_before_restart
        with suppress(FileExistsError) if may_exist else nullcontext():
            call(place, *more, **named)

    def _remove(self, call: _Call, given: Any, /, *more: Any, **named: Any) -> None:
        if view := self._files.overlay_for(path := _absolute(given, follows=False)):
            if call.__name__ == "rmdir" and view.entries(path, self._files.unlisted):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), given)
            view.remove(path)
        elif os.path.lexists(path) or not (self._from_before_restart and path in self._files.noted()):
            call(given, *more, **named)

    def _move(self, call: _Call, given: Any, /, dst: Any, **named: Any) -> None:
        source, target = _absolute(given, follows=False), _absolute(dst, follows=False)
        if view := self._files.overlay_for(source):
            if source != target:
                view.move(source, target)
        elif view := self._files.overlay_for(target):
            shutil.move(source, view.remove(target))
        else:
            call(self._source(given, follows=False), dst, **named)

    def _link(self, call: _Call, given: Any, /, dst: Any, *more: Any, **named: Any) -> None:
        if not (view := self._files.overlay_for(target := _absolute(dst, follows=False))):
            call(given, dst, *more, **named)
        elif call.__name__ == "link":  # A hard link would let writes through to the real file.
            shutil.copyfile(self._source(given), view.remove(target))
        else:
            call(self._source(given) if os.path.isabs(given) else given, view.remove(target))


class _Hook(partial[Any]):
    """Is pickled by its name and never becomes a method, like a built-in function."""

    def __reduce__(self) -> str:
        return str(vars(self)["__name__"])


class _OverlayEntry:
    """An os.DirEntry under the path that the script knows."""

    def __init__(self, folder: str, entry: os.DirEntry[str]) -> None:
        self.path, self._entry = os.path.join(folder, entry.name), entry

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> str:
        return self.path


class _Scan(ExitStack, Iterator[_OverlayEntry]):
    """What os.scandir() returns: an iterator that can be closed."""

    def __init__(self, entries: Iterator[_OverlayEntry]) -> None:
        super().__init__()
        self._entries = entries

    def __next__(self) -> _OverlayEntry:
        return next(self._entries)


def _dispatch(handle: _Call, call: _Call, /, *given: Any, **named: Any) -> Any:
    """Lets `handle` make a call whose first argument is a path."""
    if BYPASSED.get() or named.get("opener") or named.get("src_dir_fd") or named.get("dst_dir_fd"):
        return call(*given, **named)
    given = given or tuple(named.pop(key) for key in ("file", "filename", "path", "src") if key in named)
    given = given or (".",) * (call.__name__ in ("listdir", "scandir"))
    path = os.fspath(given[0]) if given and isinstance(given[0], str | os.PathLike) else None
    if not (path and isinstance(path, str)) or path.startswith(("/proc/", "/sys/", "/dev/std", "/dev/fd/")):
        return call(*given, **named)
    if named.get("dir_fd") is not None and call.__name__ != "symlink":
        given = os.path.join(f"/proc/self/fd/{named.pop('dir_fd')}", path), *given[1:]
    with bypass():
        return handle(call, *given, **named)


def _absolute(given: str | os.PathLike[str], *, follows: bool = True) -> Path:
    return Path(os.path.realpath(given)) if follows else _absolute(Path(given).parent) / Path(given).name
