"""File systems that refuse flock, or all locks. A preloaded library stands in for them."""

import pytest
from launch import output_of
from light import FIRST, start_light

from diloco._lab.testing import ProcessError

REFUSING = """
#include <errno.h>
#include <linux/fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>
int flock(int fd, int how) { return errno = 524, -1; }
int fcntl(int fd, int what, long with) {
  return what == F_OFD_SETLK && NONE ? (errno = ENOSYS, -1) : syscall(SYS_fcntl, fd, what, with);
}
"""
ATTEMPTS = """
import sys
from diloco._base.light import light
a, b, c = (open(sys.argv[1], "a+") for _ in range(3))
found = [light.try_lock(a.fileno(), exclusive=False), light.try_lock(b.fileno(), False), light.try_lock(c.fileno())]
a.close(), b.close()
print("found", *found, light.try_lock(c.fileno()))
"""


@pytest.fixture(params=["flock", "fcntl", "none"])
def locks(request):
    return request.param


@pytest.fixture
def env(locks, tmp_path):
    if locks == "flock":
        return {}
    (tmp_path / "refusing.c").write_text(REFUSING)
    output_of(
        "cc", "-shared", "-fPIC", f"-DNONE={int(locks == 'none')}", "refusing.c", "-o", "refusing.so", cwd=tmp_path
    )
    return {"LD_PRELOAD": str(tmp_path / "refusing.so")}


def test_locks_are_shared_or_exclusive_and_end_with_their_file(locks, env, program, tmp_path):
    line = program(tmp_path / "lock", code=ATTEMPTS, env=env, forks=None).wait_line("found", stream="stdout")
    assert line.split()[1:] == (["unsupported"] * 4 if locks == "none" else ["locked", "locked", "held", "locked"])


def test_a_syncer_takes_the_lock_there_is_or_warns(locks, env, syncer, process, tmp_path):
    running = syncer(state_dir=tmp_path / "state", durability="merge", env=env)
    start_light(process, running.endpoint)
    running.wait_merges(FIRST, 2)
    running.wait_line("joined")
    assert any("[no-locks]" in line for line in running.stderr_lines) == (locks == "none")
    if locks != "none":
        with pytest.raises(ProcessError, match=f"in use by process {running.pid}"):
            syncer(state_dir=tmp_path / "state", env=env)


@pytest.mark.parametrize("locks", ["none"])
def test_without_locks_a_launch_starts_invites_and_keeps_a_second_one_out(env, program, tmp_path):
    def diloco(*words):
        return program(*words, module="diloco", env=env, forks=None, cwd=tmp_path)

    command = ["launch", "--listen", "127.0.0.1:0", "--learners", 0, "--out", "run", "train.py"]
    first = diloco(*command)
    first.wait_line("[no-locks]", stream="stdout")
    diloco(*command).wait_line("[launch-running]")
    assert (diloco("stop", "run").wait(), first.wait(), diloco("invite", "run", "lyon").wait()) == (0, 0, 0)
