"""One process of the run with its log file, over all its restarts."""

from __future__ import annotations

import enum
import fcntl
import os
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from diloco._launcher.shell.rotation import older_part, rotate
from diloco._launcher.shell.tied import tied

_TAIL_BYTES, _TAIL_LINES = 16384, 40


class State(enum.StrEnum):
    RUNNING = "running"
    RESTARTING = "restarting"
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"


def is_in_use(log: Path) -> bool:
    """Whether a Child, of any launcher, still has it as its output."""
    try:
        with log.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


class Child:
    """It has a session of its own, so Ctrl-C reaches only the launcher, and it gets `ended_by` if the launcher dies."""

    def __init__(
        self,
        name: str,
        command: list[str],
        environment: Mapping[str, str],
        log: Path,
        ended_by: signal.Signals = signal.SIGTERM,
    ) -> None:
        self.name, self.command, self.log = name, command, log
        self.state = State.RUNNING
        self.restarts = 0
        self._terminated = False
        self._environment, self._ended_by = environment, ended_by
        self._restart_at = 0.0
        self._start()
        self._read_to = self._log_from

    def _start(self) -> None:
        rotate(self.log)
        self._rotated = False
        with self.log.open("ab", buffering=0) as log:
            with suppress(OSError):  # the process inherits this lock, where the file system has locks
                fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with suppress(OSError):  # the disk may be full
                log.write(time.strftime(f"--- %F %T diloco launch starts {self.name}\n").encode())
            self._log_from = log.tell()
            self._process = subprocess.Popen(
                tied(self.command, self._ended_by),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def active(self) -> bool:
        return self.state in (State.RUNNING, State.RESTARTING)

    @property
    def returncode(self) -> int | None:
        return self._process.poll()

    def has_ended(self) -> bool:
        """Whether its process is gone, and `state` does not say so yet."""
        return self.state is State.RUNNING and self.returncode is not None

    def restart_after(self, pause_s: float) -> None:
        self.state = State.RESTARTING
        self._restart_at = time.monotonic() + pause_s

    def restart_if_due(self) -> None:
        if self.state is State.RESTARTING and time.monotonic() >= self._restart_at:
            self.state = State.RUNNING
            self.restarts += 1
            self._start()

    def terminate(self) -> None:
        """Only once, since a second signal would cut the delivery short."""
        if not self._terminated:
            self._terminated = True
            self._process.send_signal(self._ended_by)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def report(self, why: str) -> str:
        return f"{why}. The end of {self.log}:\n{self.last_output()}"

    def new_lines(self) -> list[str]:
        """The complete lines that it has written since the last call. This also keeps its log bounded."""
        with suppress(OSError), self.log.open("rb") as log:
            truncated = os.fstat(log.fileno()).st_size < self._read_to
            log.seek(0 if truncated else self._read_to)
            *lines, begun = log.read().replace(b"\r", b"\n").split(b"\n")
            self._read_to = log.tell() - len(begun)
            if rotate(self.log):
                self._read_to, self._log_from, self._rotated = 0, 0, True
            return [line.decode(errors="replace") for line in lines]
        return []

    def last_output(self) -> str:
        """The end of what it has written since it was last started."""
        tail = b""
        for file in [older_part(self.log), self.log] if self._rotated else [self.log]:
            with suppress(OSError), file.open("rb") as log:
                log.seek(max(self._log_from, os.fstat(log.fileno()).st_size - _TAIL_BYTES))
                tail += log.read(_TAIL_BYTES)
        return "\n".join(tail.decode(errors="replace").splitlines()[-_TAIL_LINES:])
