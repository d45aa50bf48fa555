"""Becomes a program that gets a signal when its parent dies: python tied.py SIGNAL PARENT_PID PROGRAM ARGUMENT ..."""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def tied(command: list[str], number: signal.Signals) -> list[str]:
    """`command`, to be started by the main thread of this process. A program that is tied by SIGINT is ended by that
    signal alone: SIGTERM is blocked in it."""
    return [sys.executable, "-I", "-S", __file__, str(int(number)), str(os.getpid()), *command]


def ended_by_sigint(command: list[str]) -> list[str]:
    """As tied() with SIGINT, for a program that a cluster starts on another host."""
    return [sys.executable, "-I", "-S", __file__, str(int(signal.SIGINT)), "0", *command]


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(int(sys.argv[1])))
    if int(sys.argv[2]) not in (0, os.getppid()):
        sys.exit("its parent has ended already")
    if int(sys.argv[1]) == signal.SIGINT:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    os.execvp(sys.argv[3], sys.argv[3:])
