"""Keeps the script of a trial from changing the user's files.

It works in a folder of links that looks like its own, so new files land there. An overlay takes the changes that
Python makes to other files. The kernel refuses those of native code and of other programs, if it has Landlock.
"""

from __future__ import annotations

import ctypes
import os
import re
import struct
from collections import deque
from contextlib import suppress
from pathlib import Path

_MOST_LINKS = 5000  # Folders beyond so many entries are linked as a whole.
_OF_COMPILERS = ("CUDA_CACHE_PATH", "TORCH_EXTENSIONS_DIR", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR")
_OF_THE_HUB = re.compile(r"(models|datasets|spaces)--.+|\.locks|version\w*\.txt|CACHEDIR\.TAG")
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF, _NO_NEW_PRIVS = 444, 445, 446, 38  # the same on every architecture
_ALL_CHANGES, _TRUNCATE = 0b11_1111_1111_0010, 1 << 14
_libc = ctypes.CDLL(None, use_errno=True)


def mirror(folder: Path, scratch: Path, name: str = "root") -> Path:
    """Returns a folder in `scratch` that shows this one and its parents, by links to their files."""
    root = scratch / name
    (own := root / folder.relative_to("/")).mkdir(parents=True)
    pending, links = deque([*folder.parents, folder]), 0
    while pending:
        real = pending.popleft()
        with suppress(OSError):
            for entry in os.scandir(real):
                place = root / Path(entry).relative_to("/")
                if Path(entry) == scratch or place.exists():
                    continue
                if real.is_relative_to(folder) and _is_worth_entering(entry, _MOST_LINKS - links):
                    place.mkdir()
                    pending.append(Path(entry))
                else:
                    place.symlink_to(entry)
                links += 1
    return own


def _is_worth_entering(entry: os.DirEntry[str], links_left: int) -> bool:
    """Whether it is a visible folder whose entries can all get links. Anything else is linked as a whole."""
    with suppress(OSError):
        return entry.is_dir(follow_symlinks=False) and entry.name[0] != "." and len(os.listdir(entry)) < links_left
    return False


def caches_in(scratch: Path) -> dict[str, str]:
    """Returns the variables that move the libraries' caches there. Those with downloads show the real one's files."""
    caches = {name: scratch / name for name in (*_OF_COMPILERS, "HF_XET_CACHE")}
    for kind in ("hub", "datasets", "modules"):
        if (real := _of_hugging_face(kind)) not in writable_places(scratch):
            caches[f"HF_{kind.upper()}_CACHE"] = mirror(real, scratch, kind)
    return {name: str(folder) for name, folder in caches.items()}


def writable_places(scratch: Path) -> list[Path]:
    """Returns where the script really writes. The hub's cache keeps downloads for the launch, if it has only those."""
    hub = _of_hugging_face("hub")
    is_only_a_cache = all(_OF_THE_HUB.fullmatch(one.name) for one in hub.glob("*")) and hub not in Path.cwd().parents
    return [scratch, Path("/dev"), Path("/proc"), *[hub] * is_only_a_cache]


def _of_hugging_face(kind: str) -> Path:
    home = os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
    return Path(os.environ.get(f"HF_{kind.upper()}_CACHE") or f"{home}/{kind}").expanduser().resolve()


def can_confine() -> bool:
    """Whether the kernel has Landlock. Its first version would forbid all moves between folders."""
    return _landlock_version() >= 2


def confine(places: list[Path]) -> None:
    """Forbids this thread, and all that it starts, to change any file outside these folders."""
    rights = _ALL_CHANGES | (_TRUNCATE if _landlock_version() >= 3 else 0)
    rules = _libc.syscall(_CREATE_RULESET, struct.pack("=Q", rights), ctypes.c_size_t(8), 0)
    for place in places:
        with suppress(OSError):
            place.mkdir(parents=True, exist_ok=True)
            _libc.syscall(_ADD_RULE, rules, 1, struct.pack("=Qi", rights, folder := os.open(place, os.O_PATH)), 0)
            os.close(folder)
    if _libc.prctl(_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0))) or _libc.syscall(_RESTRICT_SELF, rules, 0):
        raise OSError(ctypes.get_errno(), "the script cannot be kept from changing files")
    os.close(rules)


def _landlock_version() -> int:
    return int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), 1))
