"""What /proc tells about the processes below this one."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

# A learner's background threads keep receiving weights while it hangs, so they must work harder to count.
_BUSY_MAIN_CORES, _BUSY_CORES, _BUSY_BYTES_PER_S = 0.1, 0.5, 65536


def parents() -> dict[int, int]:
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):
            found[int(folder.name)] = int(_stat(folder)[1])
    return found


def descendants() -> list[int]:
    parent_of, found = parents(), [os.getpid()]
    for pid in found:
        found += [child for child, parent in parent_of.items() if parent == pid]
    return found[1:]


def kill_descendants() -> None:
    for pid in descendants():
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def catches(pid: int, number: int) -> bool:
    """Whether it has a handler for this signal. OSError if it has ended."""
    mask = re.search(rb"SigCgt:\s*(\w+)", Path(f"/proc/{pid}/status").read_bytes())
    return bool(mask and int(mask[1], 16) >> (number - 1) & 1)


class Activity:
    def __init__(self, now: float) -> None:
        self._at = now
        self._counts: dict[int, tuple[float, float, int]] = {}

    def busy(self, now: float, pulses: Mapping[int, float]) -> bool:
        """Whether any descendant has computed, read or written since the last call, or waits for a disk. A rank whose
        main thread uses a core without a new pulse is spinning, as it does when its GPU hangs."""
        before, since, busy = self._counts, self._at, False
        self._counts, self._at = {}, now
        for pid in descendants():
            with suppress(OSError, IndexError):
                folder = Path(f"/proc/{pid}")
                main = _stat(folder / "task" / str(pid))
                self._counts[pid] = counts = _cpu_s(main) + _queued_s(folder), _cpu_s(_stat(folder)), _moved(folder)
                limits = _BUSY_MAIN_CORES, _BUSY_CORES, _BUSY_BYTES_PER_S
                rows = zip(counts, before.get(pid, (0, 0, 0)), limits, strict=True)
                in_main, in_all, moves = (new - old > limit * (now - since) for new, old, limit in rows)
                computes = pulses.get(pid, now) >= since if in_main else in_all
                busy = busy or computes or moves or any(map(_waits_for_disk, folder.glob("task/*")))
        return busy


def _stat(folder: Path) -> list[bytes]:
    """Returns the fields behind the name."""
    return (folder / "stat").read_bytes().rpartition(b")")[2].split()


def _waits_for_disk(thread: Path) -> bool:
    return _stat(thread)[0] == b"D"


def _cpu_s(stat: list[bytes]) -> float:
    """Returns a process's CPU time, with that of children that have ended, such as compilers."""
    return sum(map(int, stat[11:15])) / os.sysconf("SC_CLK_TCK")


def _queued_s(folder: Path) -> float:
    """Returns how long the main thread has waited for a core. On a crowded machine a busy one gets little CPU time."""
    with suppress(OSError):
        return int((folder / "schedstat").read_text().split()[1]) / 1e9
    return 0.0


def _moved(folder: Path) -> int:
    """Returns the bytes that it has read and written."""
    with suppress(OSError):  # not every kernel counts them
        return sum(map(int, re.findall(r"[rw]char: (\d+)", (folder / "io").read_text())))
    return 0
