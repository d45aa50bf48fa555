"""A launched learner stays on its own GPUs, and one that leaves them idle is named. The GPUs here are only named."""

import os
import re

import pytest
import torch
from described import describe_launch
from launch import run_diloco

from diloco._base import own_gpus
from diloco._launcher.node import gpus

VISIBLE = "CUDA_VISIBLE_DEVICES"


@pytest.fixture
def given(monkeypatch):
    def give(own, named=None):
        describe_launch(monkeypatch, gpus=own), monkeypatch.setenv(VISIBLE, own if named is None else named)

    usual = type(os.environ)
    yield give
    os.environ.__class__ = usual


@pytest.mark.parametrize(
    ("own", "named", "seen"),
    [
        ("3", "0", "3"),
        ("0", "1", "0"),
        ("3", "0, 1", "3"),
        ("3", "GPU-1234", "3"),
        ("4,5", "1", "5"),  # as in a script that names its LOCAL_RANK
        ("4,5", "5", "5"),
        ("4,5", "0,1,2,3", "4,5"),
        ("4,5", "", ""),
        ("4,5", "-1", "-1"),
        ("", "0", "0"),
    ],
)
@pytest.mark.parametrize("before_the_import", [False, True])
def test_a_scripts_choice_counts_among_its_learners_gpus(given, caplog, own, named, seen, before_the_import):
    given(own, named if before_the_import else None)
    own_gpus.translate()
    if not before_the_import:
        os.environ.update({VISIBLE: named})
    assert os.environ[VISIBLE] == seen
    assert ("[argument-replaced]" in caplog.text) == (seen != named)


def test_the_ranks_of_a_script_for_one_gpu_see_all_of_theirs(given):
    given("0,1")
    own_gpus.keep_all()
    os.environ[VISIBLE] = "0"
    assert os.environ[VISIBLE] == "0,1"


def test_a_gpu_that_was_opened_before_the_import_is_named(given, monkeypatch, caplog):
    given("3", "0")
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    own_gpus.translate()
    assert os.environ[VISIBLE] == "0" and "[gpus-unused]" in caplog.text


@pytest.mark.parametrize(("trial", "fails"), [("pass", False), ("raise RuntimeError('driver 535')", True)])
def test_a_launch_opens_a_context_first(given, monkeypatch, caplog, trial, fails):
    given("", "2,3")
    monkeypatch.setattr(gpus, "_OPEN_CONTEXT", trial)
    gpus.claim_gpus()
    assert own_gpus.of_learner() == ["2", "3"]
    assert ("driver 535 [gpus-unused]" in caplog.text) == fails == bool(caplog.text)


SCRIPT = """
import os
os.environ["CUDA_VISIBLE_DEVICES"] = "0"
import torch, diloco
print("sees", os.environ["CUDA_VISIBLE_DEVICES"])
model = torch.nn.Linear(2, 2)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, tokens=lambda: 1)
model(torch.ones(2)).sum().backward()
optimizer.step()
"""


def test_each_launched_learner_has_its_own_gpu_and_one_on_the_cpu_is_named(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    done = run_diloco("launch", "--out", "run", "train.py", cwd=tmp_path, env={VISIBLE: "96,97"})
    assert done.returncode == 0 and "[gpus-unused]" in done.stdout, done.stdout + done.stderr
    for number in range(2):
        log = (tmp_path / f"run/logs/learner-{number}.log").read_text()
        # The trial of the GPU comes before the script, and the warning of the first step after it.
        assert re.findall(r"sees \d+|\[gpus-unused\]", log) == ["[gpus-unused]", f"sees {96 + number}", "[gpus-unused]"]
