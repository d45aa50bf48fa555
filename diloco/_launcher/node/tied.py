"""Runs a program that gets a signal when its parent dies: python tied.py SIGNAL PARENT_PID PIPE PROGRAM ARGUMENT ..."""

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def tied(command: list[str], number: signal.Signals, pipe: str = "") -> list[str]:
    """Returns `command`, to be started by the main thread of this process. A program that is tied by SIGINT is ended by
    that signal alone: SIGTERM is blocked in it. With a `pipe` it is a rank, whose end is reported there."""
    return [sys.executable, "-I", "-S", __file__, str(int(number)), str(os.getpid()), pipe, *command]


def ended_by_sigint(command: list[str]) -> list[str]:
    """Does what tied() does with SIGINT, for a program that a cluster starts on another host."""
    return [sys.executable, "-I", "-S", __file__, str(int(signal.SIGINT)), "0", "", *command]


def _tie(number: int, parent: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number))
    if parent not in (0, os.getppid()):
        sys.exit("its parent has ended already")


def _leave_a_witness(pipe: str) -> None:
    """Returns in a child. torchrun tells neither which rank ended first, nor anything before all have ended. It
    signals a rank's whole process group, so the witness has nothing to pass on."""
    witness, mask = os.getpid(), signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if rank := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1])
        try:
            os.write(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), f"{os.environ['RANK']} ended {code}\n".encode())
        finally:
            os._exit(code != 0)
    _tie(signal.SIGKILL, witness)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


if __name__ == "__main__":
    _tie(int(sys.argv[1]), int(sys.argv[2]))
    if sys.argv[3]:
        _leave_a_witness(sys.argv[3])
    if int(sys.argv[1]) == signal.SIGINT:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # A shell lets its background jobs ignore it.
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    os.execvp(sys.argv[4], sys.argv[4:])
