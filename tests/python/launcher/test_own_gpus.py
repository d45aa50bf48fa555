"""A launched learner stays on its own GPUs, and one that leaves them idle is named. The GPUs here are only named."""

import os
import re
import subprocess
import sys

import pytest
import torch
from described import describe_launch
from launch import run_diloco, run_program
from launched import until

from diloco._base import own_gpus
from diloco._base.old_python import module_command
from diloco._launcher.clusters import local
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
    gpus.claim_gpus(meanwhile=lambda: None)
    assert own_gpus.of_learner() == ["2", "3"]
    assert ("driver 535 [gpus-unused]" in caplog.text) == fails == bool(caplog.text)


def test_the_trial_runs_while_the_launch_does_other_work(given, monkeypatch, caplog, tmp_path):
    def meanwhile():
        until(began.exists)
        done.touch()

    given("", "0")
    began, done = tmp_path / "began", tmp_path / "done"
    trial = f"import os, time\nopen('{began}', 'w')\nwhile not os.path.exists('{done}'): time.sleep(0.01)"
    monkeypatch.setattr(gpus, "_OPEN_CONTEXT", trial)
    monkeypatch.setattr(gpus, "_LIMIT_S", 30)
    gpus.claim_gpus(meanwhile)
    assert not caplog.text


NVML = """
int nvmlInit(void) { return STATUS; }
int nvmlDeviceGetCount_v2(unsigned* count) { *count = 3; return 0; }
"""


@pytest.mark.parametrize(
    ("build", "status", "count"), [("cuda", 0, 3), ("cuda", 9, 5), ("cuda", None, 5), ("hip", 0, 5), ("cpu", 0, 0)]
)
def test_gpus_are_counted_by_nvidias_library_and_only_without_it_by_torch(tmp_path, monkeypatch, build, status, count):
    if status is not None:
        command = ["gcc", "-shared", "-fPIC", f"-DSTATUS={status}", "-xc", "-", "-o", tmp_path / "nvml.so"]
        subprocess.run(command, input=NVML, text=True, check=True)
    monkeypatch.delenv(VISIBLE, raising=False)
    monkeypatch.setattr(local, "_NVML", str(tmp_path / "nvml.so"))
    monkeypatch.setattr(local, "torch_versions", lambda: {build: "1"})
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 5)
    assert local.visible_gpus() == [str(index) for index in range(count)]


@pytest.mark.parametrize("python", [None, "python3"])
def test_of_a_launch_only_torchrun_and_the_script_import_torch(tmp_path, python):
    """With another Python's name, the command has the form that pods and Python 3.10 use."""
    (tmp_path / "train.py").write_text(SCRIPT)
    start = [sys.executable, *(module_command(python) if python else module_command())[1:]]
    options = {"cwd": tmp_path, "cold": True, "env": {"PYTHONPROFILEIMPORTTIME": "1"}}
    launcher = run_program(*start, "diloco", "launch", "--learners=1", "--out=run", "train.py", **options)
    assert launcher.returncode == 0 and "diloco._launcher.shell.run" in launcher.stderr, launcher.stdout
    assert not re.search(r"\| +torch$", launcher.stderr, re.MULTILINE)
    # The script alone imports the library's training, and with it the handlers that suit a rank.
    log = (tmp_path / "run/logs/learner-0.log").read_text()
    assert len(re.findall(r"\| +diloco._launched$", log, re.MULTILINE)) == 1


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
