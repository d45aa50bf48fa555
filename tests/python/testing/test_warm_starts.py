"""A program with a warm start is a fork, and whoever started it sees what a new interpreter would have shown."""

import json
import os
import signal
import sys

import pytest
from ended import gone
from launch import output_of, run_program

from diloco._lab.testing import Process

pytestmark = pytest.mark.usefixtures("warm_starts")

ABOUT_ITSELF = """
import json, os, sys
print(json.dumps(["torch" in sys.modules, sys.argv[2:], os.getcwd(), os.environ["GIVEN"], sys.stdin.read()]))
os.write(int(sys.argv[1]), b"inherited")
sys.exit(7)
"""
WAITS = [sys.executable, "-c", "import os, time; print(os.getpid(), flush=True); time.sleep(100)"]


def test_the_fork_has_the_surroundings_of_its_stand_in(tmp_path):
    with (tmp_path / "file").open("w") as file:
        argv = [sys.executable, "-u", "-c", ABOUT_ITSELF, str(file.fileno()), "a word"]
        options = {"cwd": tmp_path, "env": os.environ | {"GIVEN": "1"}, "pass_fds": [file.fileno()]}
        done = run_program(*argv, stdin="a line", cold=True, **options)
    assert done.returncode == 7, done.stderr
    assert json.loads(done.stdout) == [True, ["a word"], str(tmp_path), "1", "a line\n"]
    assert (tmp_path / "file").read_text() == "inherited"


@pytest.mark.usefixtures("warm_scripts")
def test_scripts_alone_can_be_forks(tmp_path):
    (tmp_path / "asks.py").write_text("import sys; print('torch' in sys.modules)")
    assert output_of(sys.executable, "asks.py", cold=True, cwd=tmp_path) == "True\n"
    assert output_of(sys.executable, "-m", "asks", cold=True, cwd=tmp_path) == "False\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("target", ["stand-in", "fork"])
def test_a_signal_to_either_ends_both(number, target):
    with Process(WAITS, name="stand-in") as stand_in:
        fork = int(stand_in.wait_line("", stream="stdout"))
        os.kill(fork if target == "fork" else stand_in.pid, number)
        assert stand_in.wait(60) == -number
    assert fork != stand_in.pid and gone(fork)
