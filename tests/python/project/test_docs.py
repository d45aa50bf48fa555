"""The manual stays current, and the code of the README runs."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
import torch
from launch import run_diloco
from launched import logs
from safetensors.torch import load_file
from walkthrough import blocks

ROOT = Path(__file__).resolve().parents[3]
README, TUTORIAL = ROOT / "README.md", ROOT / "docs" / "tutorial.md"
INSTALL = ROOT / "docs" / "guides" / "install.md"
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "tests" / "released" / "README.md"])

BEFORE_THE_README_DIFFS = """\
import torch
STEPS, EPOCHS = 600, 3
model = torch.nn.Sequential(torch.nn.Embedding(16, 32), torch.nn.Linear(32, 16))
loader = torch.utils.data.DataLoader(torch.arange(1600) % 16, 8, shuffle=True)
def random_batch():
    return torch.randint(16, (8,))
def loss_of(model, batch):
    return torch.nn.functional.cross_entropy(model(batch), (batch + 1) % 16)
def train(batch):
    optimizer.zero_grad(), loss_of(model, batch).backward(), optimizer.step()
"""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_a_page_has_no_dates_or_case_numbers(page: Path) -> None:
    assert not re.findall(r"\b20\d\d-\d\d-\d\d\b|\b[FW]\d{1,3}\b", page.read_text())


def test_every_page_that_the_sources_name_exists() -> None:
    patterns = ("diloco/**/*.py", "examples/**/*.py", "tools/*.*", "benchmarks/**/*.py", "csrc/**/*.h", "csrc/**/*.cpp")
    sources = [source for pattern in patterns for source in ROOT.glob(pattern)]
    named = {name for source in sources for name in re.findall(r"\bdocs/[\w/-]+\.md", source.read_text())}
    assert named and not [name for name in named if not (ROOT / name).exists()]


def test_the_install_steps_match_the_set_up() -> None:
    """They compile for minutes, so tools/check_wheel.sh runs the build, and here only the names are compared."""
    setup = (ROOT / "tools" / "setup.sh").read_text()
    needed = {"g++", *re.findall(r"[\w-]+-dev\b", setup)} - {"libgtest-dev"}
    for page in (TUTORIAL, INSTALL):
        (install,) = (block for block in blocks(page, "sh") if "apt-get" in block)
        assert needed <= set(install.split())
    assert needed <= set((ROOT / "Dockerfile").read_text().split())


@pytest.mark.parametrize("file", ["Dockerfile", "docs/guides/install.md"])
def test_a_new_user_gets_no_newer_torch_than_a_release_is_built_for(file):
    newest = re.findall(r'torch: \[.*"2\.(\d+)"\]', (ROOT / ".github/workflows/release.yml").read_text())[-1]
    assert f"torch<2.{int(newest) + 1}" in (ROOT / file).read_text()


def test_users_keep_their_torch_and_the_guide_names_the_tested_one() -> None:
    (version,) = re.findall(r"^TORCH=(.*)", (ROOT / "tools" / "setup.sh").read_text(), re.MULTILINE)
    assert f"tests torch {version} fully" in INSTALL.read_text()
    assert not [page for page in (README, INSTALL) if re.search(r"torch==\d", page.read_text())]


@pytest.mark.usefixtures("warm_starts")
def test_the_readme_trains_and_saves_a_model(tmp_path: Path) -> None:
    launch = blocks(README, "sh")[-1]
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    done = run_diloco(*shlex.split(launch, comments=True)[1:], "--steps", 100, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "tiny")
    assert load_file(tmp_path / "tiny" / "model.safetensors")


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("has_epochs", [False, True], ids=["steps", "epochs"])
def test_the_readmes_lines_make_learners_that_save_the_final_model(tmp_path: Path, has_epochs: bool) -> None:
    diffs = blocks(README, "diff")
    assert [len(re.findall(r"(?m)^\+", diff)) for diff in diffs] == [3, 1, 1]
    loop, epochs, pause = (re.sub(r"(?m)^(-.*\n|.)", "", diff) for diff in diffs)
    if has_epochs:
        loop, pause = loop.partition("scheduler =")[0] + epochs.replace("...", "train(batch)"), pause.replace("500", "")
    after = "print('final loss', loss_of(model, torch.arange(16)).item())\n"
    (tmp_path / "train.py").write_text(BEFORE_THE_README_DIFFS + loop + pause + after)
    done = run_diloco("launch", "--learners", 2, "--gpus", 0, "--out", "run", "train.py", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "run")
    (loss,) = re.findall(r"final loss (\S+)", logs(tmp_path / "run"))
    assert float(loss) < 0.5
    saved, merged = torch.load(tmp_path / "checkpoint.pt"), load_file(tmp_path / "run" / "model.safetensors")
    torch.testing.assert_close(dict(saved), merged)
