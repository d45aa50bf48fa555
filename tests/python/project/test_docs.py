"""The manual stays current, and the code of the README and the tutorial runs."""

from __future__ import annotations

import os
import re
import shlex
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from launch import forks, run_diloco, run_python
from launched import events, logs, merged_to, until
from safetensors.torch import load_file

from diloco.testing import Process

ROOT = Path(__file__).resolve().parents[3]
README, TUTORIAL = ROOT / "README.md", ROOT / "docs" / "tutorial.md"
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "tests" / "released" / "README.md"])

AROUND_THE_README_DIFF = """\
import torch
model = torch.nn.Sequential(torch.nn.Embedding(16, 32), torch.nn.Linear(32, 16))
batches = [(torch.arange(16), torch.arange(16).roll(1))] * 60
"""


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_has_no_dates_or_case_numbers(page: Path) -> None:
    assert not re.findall(r"\b20\d\d-\d\d-\d\d\b|\b[FW]\d{1,3}\b", page.read_text())


def test_every_page_that_the_sources_name_exists() -> None:
    patterns = ("diloco/**/*.py", "examples/**/*.py", "tools/*.*", "benchmarks/**/*.py", "csrc/**/*.h", "csrc/**/*.cpp")
    sources = [source for pattern in patterns for source in ROOT.glob(pattern)]
    named = {name for source in sources for name in re.findall(r"\bdocs/[\w/]+\.md", source.read_text())}
    assert named and not [name for name in named if not (ROOT / name).exists()]


def test_the_install_steps_match_the_set_up() -> None:
    """They compile for minutes, so tools/check_wheel.sh runs the build, and here only the names are compared."""
    setup = (ROOT / "tools" / "setup.sh").read_text()
    (version,) = re.findall(r"^TORCH=(.*)", setup, re.MULTILINE)
    needed = {"g++", "cmake", "ninja-build", *re.findall(r"[\w-]+-dev\b", setup)} - {"libgtest-dev"}
    for page in (README, TUTORIAL, ROOT / "docs" / "guides" / "install.md"):
        (install,) = (block for block in blocks(page, "sh") if "apt-get" in block)
        assert needed | {f"torch=={version}"} <= set(install.split())


@pytest.mark.usefixtures("warm_starts")
def test_the_readme_trains_and_saves_a_model(tmp_path: Path) -> None:
    launch = blocks(README, "sh")[1].splitlines()[-1]
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    done = run_diloco(*shlex.split(launch, comments=True)[1:], "--steps", 100, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "run1")
    assert load_file(tmp_path / "run1" / "model.safetensors")


def test_the_three_lines_of_the_readme_make_a_learner(syncer: Callable[..., Process]) -> None:
    (diff,) = blocks(README, "diff")
    assert sum(line.startswith("+") for line in diff.splitlines()) == 3
    script = AROUND_THE_README_DIFF + "".join(f"{line[1:]}\n" for line in diff.splitlines())
    script += "optimizer.close(finish=True)\nassert optimizer.stats()['contributions_merged'] > 0"
    done = run_python("-c", script, env={"DILOCO_SYNCER": syncer().endpoint})
    assert done.returncode == 0, done.stderr


@pytest.mark.timeout(600)  # the first run downloads the model
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_the_tutorial_survives_a_kill_and_ends_with_a_better_model(
    tmp_path: Path, sized: Callable[[str, int, int], int]
) -> None:
    """The budget is smaller than on the page. Each learner is suspended while the other starts, or it would spend that
    budget alone. The first one to be merged is killed, and must be merged again."""
    _, launch, status, kill, check = (block.strip() for block in blocks(TUTORIAL, "sh"))
    for name, script in zip(("finetune.py", "check.py"), blocks(TUTORIAL, "python"), strict=True):
        (tmp_path / name).write_text(script)
    assert (status, kill) == ("diloco status run1", "kill -9 PID") and " 32000 " in launch
    arguments = shlex.split(launch.replace("32000", str(sized("tokens", 2500, 32000))))
    out = tmp_path / "run1"

    with Process([sys.executable, "-m", *arguments], name="launch", forks=forks(), cwd=tmp_path) as launcher:

        def wait_for(found: Callable[[], list[Any]]) -> Any:
            until(lambda: found() or not launcher.running, lambda: logs(out), timeout_s=500)
            assert found(), launcher.tail() + logs(out)
            return found()[0]

        def joins(learner: str) -> list[dict[str, Any]]:
            return list({join["pid"]: join for join in events(out, "join") if join["learner"] == learner}.values())

        victim = wait_for(lambda: events(out, "merge"))["members"][0]["learner"]
        (survivor,) = {"learner-0", "learner-1"} - {victim}
        victim_pid = joins(victim)[0]["pid"]
        os.kill(victim_pid, signal.SIGSTOP)
        survivor_pid = wait_for(lambda: joins(survivor))["pid"]
        os.kill(survivor_pid, signal.SIGSTOP)
        shown = run_diloco("status", out).stdout
        os.kill(victim_pid, signal.SIGKILL)
        restarted = wait_for(lambda: joins(victim)[1:])["incarnation"]
        wait_for(lambda: list(merged_to(out, restarted)))
        os.kill(survivor_pid, signal.SIGCONT)
        assert launcher.wait(500) == 0, launcher.tail() + logs(out)
    assert re.search(rf"{victim}.*\b{victim_pid}\b", shown), shown
    assert any(f"{victim} died; restart 1 of 3" in line for line in launcher.stdout_lines)

    done = run_python(*shlex.split(check)[1:], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    before, after = map(float, re.findall(r"loss (\d+\.\d+)", done.stdout))
    assert after < before
    tuned = load_file(out / "model" / "model.safetensors")
    assert all(tuned[name].equal(values) for name, values in load_file(out / "model.safetensors").items())
