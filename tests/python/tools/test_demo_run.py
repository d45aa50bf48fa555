"""The demo as a command: however it ends, no process of it is left; a broken learner is reported with its words."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from ended import gone
from launch import run_diloco
from launched import until

from diloco._lab.testing import Process


def below(pid: int) -> list[int]:
    """Living descendants of a process."""
    found = []
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended meanwhile.
            for child in task.read_text().split():
                found += [int(child), *below(int(child))]
    return found


@pytest.fixture
def demo(program: Callable[..., Process], tmp_path: Path) -> Process:
    """A demo whose learners have begun to train; its folder is tmp_path / "work"."""
    whole_exit = "from diloco.cli import main; main()"  # A thread that is left in torch aborts at the very end.
    process = program("demo", "--plain", "--keep", tmp_path / "work", code=whole_exit)
    files = [tmp_path / "work" / f"learner-{number}.progress" for number in range(4)]
    until(
        lambda: not process.running or all(file.exists() and '"step"' in file.read_text() for file in files),
        process.tail,
        timeout_s=90,
    )
    assert process.running, process.tail()
    return process


@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_leaves_no_child(demo: Process, number: int, status: int) -> None:
    children = below(demo.pid)
    assert len(children) >= 6  # a launcher, a syncer and four learners
    demo.send_signal(number)
    assert demo.wait(30) == status, demo.tail()
    errors = "\n".join(demo.stderr_lines)
    assert "no process is left behind" in errors and "Traceback" not in errors
    assert [pid for pid in children if not gone(pid, 0)] == []


def test_killing_the_demo_itself_leaves_no_child(demo: Process) -> None:
    children = below(demo.pid)
    demo.kill()
    assert all(map(gone, children))


def test_a_learner_that_breaks_is_reported_with_its_last_words(demo: Process, tmp_path: Path) -> None:
    children = below(demo.pid)
    victim = json.loads((tmp_path / "work" / "learner-2.progress").read_text().splitlines()[0])["pid"]
    assert victim in children
    Path(f"/proc/{victim}/fd/2").write_text("the reason it broke\n")
    os.kill(victim, signal.SIGSEGV)
    assert demo.wait(30) == 1
    errors = "\n".join(demo.stderr_lines)
    assert "learner-2 has failed" in errors and "the reason it broke" in errors
    assert "the reason it broke" in (tmp_path / "work/run/logs/learner-2.log").read_text()
    assert [pid for pid in children if not gone(pid, 0)] == []


def test_unwritable_report_is_refused_before_the_run(tmp_path: Path) -> None:
    run = run_diloco("demo", "--json", tmp_path / "nowhere" / "report.json", cold=True)
    assert run.returncode == 2
    assert "report.json cannot be written" in run.stderr
    assert run.stdout == ""
