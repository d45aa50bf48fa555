"""A fork is what a new interpreter would have been, and what cannot be a fork is started in the ordinary way."""

import os
import signal
import sys
from pathlib import Path

import pytest
from ended import gone
from launch import forks, run_python

from diloco._lab.testing import ForkServer, LearnerProcess, Process, ProcessError

ABOUT_ITSELF = """
import atexit, json, os, signal, sys, threading
def late():
    threading.main_thread().join()
    print("thread")
threading.Thread(target=late).start()
atexit.register(print, "atexit")
class Last:
    def __del__(self): print("finalizer")
last = Last()
print(json.dumps({
    "name": __name__,
    "main": vars(sys.modules["__main__"]) is globals(),
    "file": globals().get("__file__"),
    "argv": sys.argv,
    "path": sys.path[:3],
    "cwd": os.getcwd(),
    "variables": [os.environ.get(name) for name in ("GIVEN", "SET_LATER", "HOME")],
    "leads": os.getsid(0) == os.getpgid(0) == os.getpid(),
    "fds": sorted(os.listdir("/proc/self/fd")),
    "signals": [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)],
    "wakeup": signal.set_wakeup_fd(-1),
    "stdin": sys.stdin.read(),
}))
sys.exit("last words")
"""


@pytest.mark.parametrize(
    "how", [["-c", ABOUT_ITSELF], ["-m", "folder"], ["folder/__main__.py"]], ids=["c", "m", "file"]
)
def test_a_fork_sees_and_ends_as_a_new_interpreter_does(how, process, tmp_path, monkeypatch):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "__main__.py").write_text(ABOUT_ITSELF)
    server = forks()
    monkeypatch.setenv("SET_LATER", "2")
    monkeypatch.delenv("HOME", raising=False)
    argv = [sys.executable, *how, "one", "--two"]
    fork, new = (process(Process, argv, name="it", cwd=tmp_path, env={"GIVEN": "1"}, forks=f) for f in (server, None))
    for one in (fork, new):
        one.tell("a line")
        one.close_stdin()
        assert one.wait() == 1
    assert (fork.forked, new.forked) == (True, False)
    assert fork.events == new.events and fork.events[0]["variables"] == ["1", "2", None]
    assert fork.stdout_lines[1:] == new.stdout_lines[1:] == ["thread", "atexit", "finalizer"]
    assert fork.stderr_lines == new.stderr_lines == ["last words"]


def test_a_quick_end_leaves_out_only_the_finalizers(cleanup, process, tmp_path):
    server = cleanup.enter_context(ForkServer(preload=(), end_quickly=["quick"], parent=forks()))
    for module, ending, status, finalized in [
        ("quick", "", 0, False),
        ("quick", "sys.exit(3)", 3, False),
        ("quick", "sys.exit('last words')", 1, True),
        ("quick", "raise KeyboardInterrupt", -signal.SIGINT, True),
        ("other", "", 0, True),
    ]:
        (tmp_path / f"{module}.py").write_text(ABOUT_ITSELF.replace('sys.exit("last words")', ending))
        fork = process(Process, [sys.executable, "-m", module], name=module, cwd=tmp_path, forks=server)
        fork.close_stdin()
        assert fork.wait() == status, fork.tail()
        assert fork.stdout_lines[1:] == ["thread", "atexit"] + ["finalizer"] * finalized


def test_a_server_that_is_a_fork_has_the_modules_of_both(cleanup, process):
    server = cleanup.enter_context(ForkServer(["wave"], parent=forks()))
    code = "import gc, sys; print('wave' in sys.modules, 'typer' in sys.modules, gc.isenabled())"
    for one, said in ((server, "True True True"), (forks(), "False True True")):
        fork = process(Process, [sys.executable, "-c", code], name="asks", forks=one)
        assert (fork.wait(), fork.stdout_lines) == (0, [said])


def test_a_fork_collects_garbage():
    assert run_python("-c", "import gc; print(gc.isenabled())").stdout == "True\n"


def test_forks_draw_different_random_numbers():
    code = "import numpy, random, torch; print(random.random(), numpy.random.rand(), torch.rand(1).double().item())"
    first, second = (run_python("-c", code).stdout.split() for _ in range(2))
    assert [a != b for a, b in zip(first, second, strict=True)] == [True] * 3


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGSEGV])
def test_a_signal_ends_a_fork_and_no_other(program, number):
    victim, other = (program(code="print('up'); input()") for _ in range(2))
    victim.wait_line("up", stream="stdout")
    victim.send_signal(number)
    assert victim.wait() == -number
    other.tell("")
    assert other.wait() == 0


def test_passed_descriptors_keep_their_numbers(process):
    pipes = [os.pipe() for _ in range(12)]
    fds = [write for _, write in reversed(pipes)]
    code = f"import os\nfor fd in {fds}: os.write(fd, b'%d' % fd)"
    fork = process(Process, [sys.executable, "-c", code], name="writer", pass_fds=fds, forks=forks())
    assert fork.forked and fork.wait() == 0
    for read, write in pipes:
        os.close(write)
        with open(read) as file:
            assert file.read() == str(write)


@pytest.mark.parametrize(
    ("argv", "env"),
    [
        (["true"], {}),
        ([sys.executable, "-I", "-c", "pass"], {}),
        ([sys.executable, "-c", "import sys; assert not sys.flags.hash_randomization"], {"PYTHONHASHSEED": "0"}),
    ],
)
def test_what_a_fork_cannot_be_is_started_anew(process, argv, env):
    new = process(Process, argv, name="new", env=env, forks=forks())
    assert not new.forked and new.wait() == 0


@pytest.mark.netns
@pytest.mark.parametrize("hostname", [None, "elsewhere"])
def test_a_program_is_in_its_host(program, host, hostname):
    there = host("a", hostname=hostname)
    one = program(code="import os; print(os.readlink('/proc/self/ns/net'), os.uname().nodename)", place=there)
    assert one.wait() == 0
    assert one.stdout_lines == [f"{os.readlink(there.path)} {hostname or os.uname().nodename}"]
    assert one.forked == (hostname is None)


def test_forks_die_with_their_server(cleanup):
    server = cleanup.enter_context(ForkServer(preload=(), parent=forks()))
    code = "import json, os; print(json.dumps({'event': 'up', 'parent': os.getppid()})); input()"
    fork = cleanup.enter_context(LearnerProcess(code=code, forks=server))
    os.kill(fork.wait_for("up")["parent"], signal.SIGKILL)
    assert gone(fork.pid) and fork.wait() == -signal.SIGKILL
    with pytest.raises(ProcessError, match=r"no fork for(.|\n)*fork server"):
        LearnerProcess(code="pass", forks=server)


def test_a_preloaded_module_with_a_thread_is_refused(tmp_path: Path):
    (tmp_path / "busy.py").write_text(
        "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()\n"
    )
    path = os.pathsep.join([str(tmp_path), *sys.path])
    with (
        ForkServer(["busy"], env={"PYTHONPATH": path}) as server,
        pytest.raises(ProcessError, match="started a thread"),
    ):
        server.wait_ready()
