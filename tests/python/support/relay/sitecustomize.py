"""Hands the program of a new interpreter to `warm_starts.py`, and stands in for it: it passes signals on, and ends as
the program does. Python imports this file at its start, because its directory is on PYTHONPATH."""

import json
import os
import signal
import socket
import sys
from contextlib import suppress


def inherited():
    found = []
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the listing's own
            found += [int(name)] * os.get_inheritable(int(name))
    return found


def stand_in(words):
    fds = inherited()
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    line.connect(os.environ["WARM_STARTS"])
    order = {"words": words, "env": dict(os.environ), "fds": fds, "stand_in": os.getpid()}
    socket.send_fds(line, [json.dumps(order).encode()], fds)
    pid = int(line.recv(32))

    def pass_on(number, _):
        with suppress(ProcessLookupError):
            os.kill(pid, number)

    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, pass_on)
    status = int(line.recv(32) or -signal.SIGKILL)
    if status < 0:
        if status != -signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        signal.raise_signal(-status)
    os._exit(status)


program = sys.orig_argv[1:]
while program[:1] in (["-u"], ["-P"]):
    del program[0]
options = () if os.environ.get("WARM_SCRIPTS_ONLY") else ("-c", "-m")
if program and (program[0] in options or not program[0].startswith("-")):
    stand_in(program)
