"""The process behind a ForkServer, and what each of its forks does to become the program that was requested."""

from __future__ import annotations

import atexit
import builtins
import ctypes
import fcntl
import gc
import importlib
import importlib.util
import json
import os
import select
import signal
import socket
import sys
import threading
import weakref
from contextlib import suppress
from types import CodeType, ModuleType
from typing import Any, NoReturn

import torch

from diloco._lab.testing.hosts import enter

_PR_SET_PDEATHSIG = 1
_MOST_FDS = 253  # that the kernel passes in one message
_libc = ctypes.CDLL(None)


def main() -> None:
    """Serves fork requests.

    Its arguments are the descriptor on which they come, and modules to import. Only forks return from here.
    """
    requests = socket.socket(fileno=int(sys.argv[1]))
    for module in sys.argv[2:]:
        importlib.import_module(module)
    if threading.active_count() > 1:
        sys.exit(f"a preloaded module has started a thread, which no fork would have: {threading.enumerate()[1:]}")
    gc.freeze()  # Otherwise the collections of each fork would copy all these pages.
    gc.enable()
    server = os.getpid()
    print(json.dumps({"event": "ready"}), flush=True)
    line, *fds = _serve(requests)
    request = _become(server, line, fds)
    (_run_and_end_quickly if request["end_quickly"] else _run)(request["words"])


def _serve(requests: socket.socket) -> list[int]:
    """Forks for each request and tells exit statuses. It returns in each fork, with the descriptors of its request."""
    wake, woken = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(woken, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    events = select.poll()
    events.register(requests, select.POLLIN)
    events.register(wake, select.POLLIN)
    lines: dict[int, int] = {}
    while True:
        ready = dict(events.poll())
        if wake in ready:
            os.read(wake, 4096)
            _reap(lines)
        if requests.fileno() not in ready:
            continue
        _, fds, _, _ = socket.recv_fds(requests, 16, _MOST_FDS)
        if not fds:
            os._exit(0)
        if (pid := os.fork()) == 0:
            break
        lines[pid] = fds[0]
        for fd in fds[1:]:
            os.close(fd)
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for fd in (requests.detach(), wake, woken, *lines.values()):
        os.close(fd)
    return fds


def _reap(lines: dict[int, int]) -> None:
    while lines and (ended := os.waitpid(-1, os.WNOHANG))[0]:
        line = lines.pop(ended[0])
        with suppress(ConnectionError):
            os.write(line, f"status {os.waitstatus_to_exitcode(ended[1])}\n".encode())
        os.close(line)


def _become(server: int, line: int, fds: list[int]) -> dict[str, Any]:
    """Gives this process what a newly started one would have. Returns its request."""
    _libc.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
    if os.getppid() != server:
        os._exit(1)
    os.setsid()
    with socket.socket(fileno=line) as caller, caller.makefile() as text:
        request: dict[str, Any] = json.loads(text.readline())
        caller.sendall(f"pid {os.getpid()}\n".encode())
    _renumber(fds, request["fds"])
    for name, value in request["env"].items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    os.chdir(request["cwd"])
    if request["network"]:
        enter(request["network"])
    torch.default_generator.seed()  # The module `random` does so by itself.
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    return request


def _renumber(fds: list[int], numbers: list[int]) -> None:
    # Out of the way first: a descriptor may have arrived under the number that another one is to get.
    aside = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in fds]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(aside, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)


def _run(words: list[str]) -> None:
    """Does what `python WORDS` does: `-c TEXT`, `-m MODULE` or a file, each with its arguments."""
    program = sys.modules["__main__"] = ModuleType("__main__")
    names = vars(program)
    names["__builtins__"] = builtins
    importlib.invalidate_caches()
    if words[0] == "-c":
        sys.path.insert(0, "")
        sys.argv = ["-c", *words[2:]]
        code = compile(words[1], "<string>", "exec", dont_inherit=True)
    elif words[0] == "-m":
        sys.path.insert(0, os.getcwd())
        code = _load_module(words[1], program)
        sys.argv = [names["__file__"], *words[2:]]
    else:
        sys.path.insert(0, os.path.dirname(os.path.realpath(words[0])))
        sys.argv = words
        names["__file__"] = os.path.abspath(words[0])
        with open(words[0], "rb") as file:
            code = compile(file.read(), names["__file__"], "exec", dont_inherit=True)
    exec(code, names)


def _run_and_end_quickly(words: list[str]) -> None:
    """Runs a program and skips the interpreter's teardown.

    A program that ends with an exception or a message is left to the interpreter.
    """
    status = 0
    try:
        _run(words)
    except SystemExit as left:
        if not isinstance(left.code, int | None):
            raise
        status = left.code or 0
    threading._shutdown()  # type: ignore[attr-defined]
    end_quickly(status)


def end_quickly(status: int) -> NoReturn:
    """Exits after the `atexit` functions, except those that unregister torch's thousands of operators."""
    for finalizer, call in list(weakref.finalize._registry.items()):  # type: ignore[attr-defined]
        if getattr(call.func, "__module__", None) == "torch.library":
            finalizer.atexit = False
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    _libc.fflush(None)
    os._exit(status)


def _load_module(name: str, program: ModuleType) -> CodeType:
    spec = importlib.util.find_spec(name)
    if spec is None:
        sys.exit(f"{sys.executable}: No module named {name}")
    if spec.submodule_search_locations is not None:
        return _load_module(f"{name}.__main__", program)
    vars(program).update(__spec__=spec, __file__=spec.origin, __package__=spec.parent, __loader__=spec.loader)
    code: CodeType = spec.loader.get_code(name)  # type: ignore[union-attr]
    return code
