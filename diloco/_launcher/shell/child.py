"""One process of the run with its log file, over all its restarts."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from diloco._base.light import light
from diloco._base.old_python import module_command
from diloco._launcher.node.tied import tied
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.rotation import older_part, rotate

_TAIL_BYTES, _TAIL_LINES = 16384, 40
_NOT_STARTED = 127


class Child:
    """A process in its own session, which Ctrl-C does not reach. It gets `ended_by` if the launcher dies."""

    def __init__(
        self,
        name: str,
        command: list[str],
        environment: Mapping[str, str],
        log: Path,
        ended_by: signal.Signals = signal.SIGTERM,
    ) -> None:
        self.name, self.command, self.log = name, command, log
        self.starts = 0
        self.environment, self._ended_by = environment, ended_by
        self._process: subprocess.Popen[bytes] | None = None
        self._ends_taken, self._rotated = 0, False
        self._log_from = self._read_to = log.stat().st_size if log.exists() else 0

    def start(self) -> None:
        """Starts the process, if need be without its log. One that cannot be started has ended at once."""
        rotate(self.log)
        self.starts, self._process, self._rotated, output = self.starts + 1, None, False, subprocess.DEVNULL
        with suppress(OSError), ExitStack() as stack:
            with suppress(OSError):
                log = stack.enter_context(self.log.open("ab", buffering=0))
                output, self._log_from = log.fileno(), log.tell()
                light.try_lock(output)  # the process inherits this lock, by which a later launcher notices it
                self._log_from += log.write(time.strftime(f"--- %F %T diloco launch starts {self.name}\n").encode())
            self._process = subprocess.Popen(
                tied(self.command, self._ended_by),
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    @property
    def returncode(self) -> int | None:
        return self._process.poll() if self._process else _NOT_STARTED

    @property
    def has_untaken_end(self) -> bool:
        return self._ends_taken != self.starts and self.returncode is not None

    def take_end(self) -> int | None:
        """Returns the return code, once for each start."""
        if not self.has_untaken_end:
            return None
        self._ends_taken = self.starts
        return self.returncode

    def terminate(self) -> None:
        if self._process:
            self._process.send_signal(self._ended_by)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def new_output(self) -> str:
        """Returns what it has written since the last call, up to a line end or a carriage return. It bounds the log."""
        with suppress(OSError), self.log.open("rb") as log:
            truncated = os.fstat(log.fileno()).st_size < self._read_to
            log.seek(0 if truncated else self._read_to)
            output = log.read()
            complete = output[: max(map(output.rfind, (b"\n", b"\r"))) + 1]
            self._read_to = log.tell() - len(output) + len(complete)
            if rotate(self.log):
                self._read_to, self._log_from, self._rotated = 0, 0, True
            return complete.decode(errors="replace")
        return ""

    def last_output(self) -> str:
        """Returns the end of what it has written since it was last started."""
        tail = b""
        for file in [older_part(self.log), self.log] if self._rotated else [self.log]:
            with suppress(OSError), file.open("rb") as log:
                log.seek(max(self._log_from, os.fstat(log.fileno()).st_size - _TAIL_BYTES))
                tail += log.read(_TAIL_BYTES)
        return "\n".join(tail.decode(errors="replace").splitlines()[-_TAIL_LINES:])


def module_child(name: str, words: list[str], options: LaunchOptions) -> Child:
    """Returns a child that runs a module of diloco, so that no failure of that module reaches the run."""
    return Child(name, [*module_command(), *words], os.environ, options.log(name))
