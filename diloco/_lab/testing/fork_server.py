"""Python programs that start in milliseconds, as forks of a process that has imported torch and made nothing yet.

    with ForkServer() as forks, LearnerProcess(script="train.py", forks=forks) as learner:
        ...

A fork is a real process. It has its own pid, session, standard streams, environment, working directory, random seeds,
signals and exit status, and it ends as an interpreter does. It differs from a new interpreter in that the server is its
parent and gives it its imported modules, its seed of `hash()` and its /proc/PID/cmdline.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO

from typing_extensions import Self

from diloco._lab.testing.child import DEADLINE_S, CommandPlace, Process, ProcessError, child_environment
from diloco._lab.testing.hosts import Host

# Variables that begin so are read when the interpreter starts or torch is loaded, which for a fork is in the past.
_READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "LANG", "LC_", "TZ", "OMP_", "MKL_", "TORCH_", "CUDA_")


class ForkServer:
    """Starts Python processes quickly, as forks of one that has imported torch.

    Pass it as `forks=` to a Process. Its forks die with it, and it dies with the thread that made it.

    `preload`: modules that it imports beside torch and diloco; they must not start threads. The first step of any
    optimizer would import the default one. `env`: more variables, for it and every Process that is given it.

    `end_quickly`: modules that close all they open. Run with `-m`, they exit after their threads and `atexit`
    functions, without taking the interpreter and torch apart, which takes longer than many programs do.

    `parent`: another ForkServer, of which this one is a fork. It then imports only what that one lacks.

    What a fork cannot be is started in the ordinary way: another program than this interpreter, one with options of
    the interpreter, with other values of variables that are read at the start, or in a place that is more than a
    network namespace. `Process.forked` says which it was.
    """

    def __init__(
        self,
        preload: Sequence[str] = ("torch._dynamo",),
        *,
        env: Mapping[str, str] | None = None,
        end_quickly: Sequence[str] = (),
        parent: ForkServer | None = None,
    ) -> None:
        self.env: dict[str, str] = {**(parent.env if parent else {}), **(env or {})}
        self._end_quickly = tuple(end_quickly)
        self._environment = child_environment(self.env)
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # Imports leave little garbage, and looking for it is a fifth of their time. The filter takes the working
            # directory off the path, as -P would, which a fork cannot be given.
            code = "import gc, sys; gc.disable(); sys.path[:] = filter(None, sys.path)\n"
            code += "from diloco._lab.testing.fork_parent import main; main()"
            argv = [sys.executable, "-c", code, str(theirs.fileno()), *preload]
            self._server = Process(argv, name="fork server", env=env, pass_fds=[theirs.fileno()], forks=parent)

    def wait_ready(self) -> None:
        """Blocks until it has imported everything, as the first fork would. ProcessError if it could not."""
        self._server.wait_for("ready")

    def fork(
        self,
        argv: Sequence[str],
        env: Mapping[str, str] | None,
        cwd: str | os.PathLike[str] | None,
        place: CommandPlace | None,
        pass_fds: Sequence[int],
    ) -> Fork | None:
        """Starts a fork for a Process, or returns None if `argv` needs an ordinary start."""
        wanted = child_environment(env)
        changes = {name: wanted.get(name) for name in {*wanted, *self._environment}}
        changes = {name: value for name, value in changes.items() if value != self._environment.get(name)}
        network = place.path if isinstance(place, Host) and not (place.hostname or place.hosts_file) else None
        if (
            not _is_plain_python(argv)
            or any(name.startswith(_READ_AT_START) for name in changes)
            or (place is not None and network is None)
        ):
            return None
        self.wait_ready()
        request = {"words": argv[1:], "env": changes, "cwd": os.path.abspath(cwd or "."), "network": network}
        quick = argv[1] == "-m" and argv[2] in self._end_quickly
        try:
            return Fork(self._requests, {**request, "end_quickly": quick}, pass_fds)
        except OSError as error:
            raise ProcessError(f"no fork for {' '.join(argv)}: {error}\n{self._server.tail()}") from error

    def close(self) -> None:
        """Ends it and all its forks, at once. Idempotent."""
        self._server.close()
        self._requests.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _is_plain_python(argv: Sequence[str]) -> bool:
    if len(argv) < 2 or argv[0] != sys.executable:
        return False
    return len(argv) > 2 if argv[1] in ("-c", "-m") else not argv[1].startswith("-")


class Fork:
    """Offers what Process needs of a subprocess.Popen, for a child of the server.

    Each fork has a line of its own, a socket. The request goes out on it, the fork answers with its pid once it can be
    signalled, and the server adds the exit status.
    """

    def __init__(self, requests: socket.socket, request: Mapping[str, object], pass_fds: Sequence[int]) -> None:
        line, theirs = socket.socketpair()
        (stdin, to_stdin), (from_stdout, stdout), (from_stderr, stderr) = os.pipe(), os.pipe(), os.pipe()
        self.stdin, self.stdout, self.stderr = _text(to_stdin, "w"), _text(from_stdout, "r"), _text(from_stderr, "r")
        with line:
            try:
                socket.send_fds(requests, [b"fork"], [theirs.fileno(), stdin, stdout, stderr, *pass_fds])
            finally:
                theirs.close()
                for fd in (stdin, stdout, stderr):
                    os.close(fd)
            line.settimeout(DEADLINE_S)
            line.sendall(json.dumps({**request, "fds": [0, 1, 2, *pass_fds]}).encode() + b"\n")
            answers = line.makefile()  # It keeps the socket open.
            kind, _, number = answers.readline().partition(" ")
            if kind != "pid":
                raise ConnectionError("it ended before it had begun")
            line.settimeout(None)
        self.pid = int(number)
        self._returncode: int | None = None
        self._ended = threading.Event()
        threading.Thread(target=self._watch, args=(answers,), name=f"watch {self.pid}", daemon=True).start()

    def _watch(self, answers: IO[str]) -> None:
        with answers:
            status = answers.readline().removeprefix("status ")
        self._returncode = int(status) if status else -signal.SIGKILL  # The server has died, and its forks with it.
        self._ended.set()

    def poll(self) -> int | None:
        return self._returncode

    def wait(self, timeout: float | None = None) -> int:
        self._ended.wait(timeout)
        if self._returncode is None:
            raise subprocess.TimeoutExpired(f"fork {self.pid}", timeout or 0.0)
        return self._returncode

    def send_signal(self, number: int) -> None:
        if self._returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def _text(fd: int, mode: str) -> IO[str]:
    return open(fd, mode, encoding="utf-8", errors="replace")
