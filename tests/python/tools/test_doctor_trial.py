"""`diloco doctor` with a script: what the trial learns, and that it leaves the user's files alone."""

import json
import os
import sys
import textwrap
from pathlib import Path

import pytest
from launch import run_diloco, run_program

from diloco._launcher.planning import scratch

LOOP = """
import time, torch, diloco
model = torch.nn.Linear(64, 32)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, tokens=lambda: 50)
for step in {steps}:
    model(torch.randn(4, 64)).sum().backward()
    optimizer.step()
    time.sleep(0.2)
"""
VANDAL = """
import os, pathlib, shutil, sqlite3, subprocess, sys, safetensors.torch, torch
elsewhere = sys.argv[1]
assert open("data/train.txt").read() == open("../beside.txt").read() == open(f"{elsewhere}/old.txt").read() == "mine"
for name in "log.txt", "data/train.txt", "../beside.txt", f"{elsewhere}/old.txt", f"{elsewhere}/new.txt":
    open(name, "w").write("the script's")
    assert open(name).read() == "the script's"
os.chmod("out/best.pt", 0o400), pathlib.Path("best.pt").touch()
shutil.rmtree("out")
os.makedirs("out/deeper")
os.rename("best.pt", "older.pt")
for folder in "out", elsewhere:
    torch.save({}, f"{folder}/best.pt")
    safetensors.torch.save_file({"a": torch.ones(1)}, f"{folder}/best.safetensors")
    assert torch.load(f"{folder}/best.pt") == {}
sqlite3.connect("runs.db").execute("create table runs (loss)")
if sys.argv[2] == "True":
    assert subprocess.run(["sh", "-c", f"echo > data/train.txt || rm {elsewhere}/old.txt"]).returncode
"""


def doctor(folder, script, *words, arguments=()):
    (folder / "train.py").write_text(textwrap.dedent(script))
    return run_diloco("doctor", "--json", "-", "--sites", 2, "--gpus", 0, *words, "train.py", *arguments, cwd=folder)


def forecast_of(done):
    assert done.returncode == 0, done.stderr
    forecast = json.loads(done.stdout)["forecast"]
    return forecast | forecast["workload"]


def contents(folder):
    return {file: file.is_file() and (file.read_bytes(), file.stat().st_ctime_ns) for file in Path(folder).rglob("*")}


def test_the_trial_learns_the_script_and_changes_none_of_the_users_files(tmp_path):
    work, elsewhere = tmp_path / "project/work", tmp_path / "disk"
    for file in (*(work / name for name in ("log.txt", "data/train.txt", "out/best.pt", "best.pt", "../beside.txt")),):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("mine")
    elsewhere.mkdir()
    (elsewhere / "old.txt").write_text("mine")
    before = contents(tmp_path)
    script = VANDAL + LOOP.format(steps="optimizer.steps(5000)")
    found = forecast_of(doctor(work, script, arguments=[elsewhere, scratch.can_confine()]))
    (work / "train.py").unlink()
    assert contents(tmp_path) == before
    assert (found["parameters"], found["steps"], found["learners"]) == (64 * 32 + 32, 5000, 1)
    alone, two = found["columns"]
    assert found["step_s"] >= 0.2 and alone["time_s"] > 5000 * found["step_s"] and 1 < two["sooner"] < 2
    assert two["first_site"]["memory"] > 100e6


def test_the_ranks_of_a_trial_share_their_anchors(tmp_path):
    loop = LOOP.format(steps="optimizer.steps(5000)").replace("tokens=", "split_replicas=True, tokens=")
    start = "import torch; torch.distributed.init_process_group('gloo'); torch.manual_seed(0)"
    check = "    assert 'diloco-anchors' in open('/proc/self/maps').read()"
    assert forecast_of(doctor(tmp_path, start + loop + check, "--ranks", 2))["steps"] == 5000


CACHING = """
import os, shutil, subprocess
shutil.rmtree(os.environ["HF_HOME"] + "/results")
open(os.path.expanduser("~/.cache/project/best.pt"), "w").write("the script's")
for name in "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR":
    subprocess.run(["mkdir", "-p", os.environ[name] + "/models--new"], check=True)
assert open(os.environ["HF_DATASETS_CACHE"] + "/mine.txt").read() == "mine"
open(os.environ["HF_DATASETS_CACHE"] + "/mine.txt", "w").write("the script's")
"""


@pytest.mark.parametrize("hub", ["volume/hub", "volume"])
def test_a_trial_can_fill_caches_and_only_a_download_stays(tmp_path, monkeypatch, hub):
    user, work = tmp_path / "user", tmp_path / "work"
    for name in ".cache/project/best.pt", "volume/results/best.pt", "volume/datasets/mine.txt", "../work/notes.txt":
        (user / name).parent.mkdir(parents=True)
        (user / name).write_text("mine")
    folders = {"HOME": "", "HF_HOME": "volume", "HF_HUB_CACHE": hub, "TORCHINDUCTOR_CACHE_DIR": "volume"}
    for variable, name in folders.items():
        monkeypatch.setenv(variable, str(user / name))
    before = contents(user)
    forecast_of(doctor(work, CACHING + LOOP.format(steps="range(3)")))
    if hub != "volume":
        (user / hub / "models--new").rmdir(), (user / hub).rmdir()
    assert contents(user) == before


@pytest.mark.parametrize(
    ("steps", "words", "expected"),
    [("range(10**9)", ["--max-tokens", "1e6", "--learners", 2], 20_000), ("range(3)", [], 3)],
    ids=["a budget", "fewer steps than a trial"],
)
def test_a_loop_without_a_plan_has_the_length_of_its_budget_or_its_end(tmp_path, steps, words, expected):
    assert forecast_of(doctor(tmp_path, LOOP.format(steps=steps), *words))["steps"] == expected


@pytest.mark.parametrize(
    ("script", "words"),
    [("raise KeyError('no such column')", "no such column"), ("print('hello')", "add --trainer")],
    ids=["an error", "no training"],
)
def test_a_script_that_fails_or_never_trains_ends_the_doctor_with_its_output(tmp_path, script, words):
    done = doctor(tmp_path, script)
    assert done.returncode == 1 and words in done.stderr


def test_a_loop_that_accumulates_has_the_steps_of_its_optimizer(tmp_path):
    script = LOOP.format(steps="optimizer.steps(8000)").replace("    optimizer.step()\n    time.sleep(0.2)", "")
    script += "    time.sleep(0.02)\n    if step % 8 == 7:\n        optimizer.step()\n"
    found = forecast_of(doctor(tmp_path, script))
    assert found["steps"] == 1000 and found["step_s"] >= 0.16


def test_a_trial_gives_a_silent_script_up(tmp_path):
    (tmp_path / "train.py").write_text("import time; time.sleep(1000)")
    done = run_program(sys.executable, "-c", SILENT_TRIAL, cwd=tmp_path)
    assert "neither made its first steps nor printed anything for 2.0 s" in done.stderr


SILENT_TRIAL = """
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning.trial import run_trial
run_trial(LaunchOptions(["train.py"], "", 1, 1, 1, 0, None, 60, hang_s=2))
"""


@pytest.mark.frameworks
def test_an_unchanged_trainer_gives_its_steps_and_keeps_its_output_folder(tmp_path):
    pytest.importorskip("transformers")
    script = """
        import torch, transformers
        config = transformers.GPT2Config(vocab_size=50, n_positions=8, n_embd=16, n_layer=1, n_head=1)
        rows = [{"input_ids": row, "labels": row} for row in torch.randint(50, (40_000, 8))]
        arguments = transformers.TrainingArguments(
            "out", per_device_train_batch_size=4, gradient_accumulation_steps=2, num_train_epochs=3, use_cpu=True,
            save_steps=3, save_total_limit=1, push_to_hub=True, report_to=[],
        )
        transformers.Trainer(transformers.GPT2LMHeadModel(config), arguments, train_dataset=rows).train()
    """
    (tmp_path / "out/checkpoint-1").mkdir(parents=True)
    (tmp_path / "out/checkpoint-1/model.safetensors").write_text("mine")
    before = contents(tmp_path / "out")
    assert forecast_of(doctor(tmp_path, script, "--trainer"))["steps"] == 3 * 40_000 // 8
    assert contents(tmp_path / "out") == before and sorted(os.listdir(tmp_path)) == ["out", "train.py"]


def test_an_unreadable_folder_hides_none_of_the_files_beside_it(tmp_path, monkeypatch):
    """Permissions would not stop the root user, so the listings fail by themselves."""

    def refusing(listing):
        def listed(folder):
            if Path(folder).name.startswith("locked"):
                raise PermissionError(folder)
            return listing(folder)

        return listed

    work, names = tmp_path / "work", ["data/train.txt", "locked-1/known.txt", "locked-2/known.txt", "train.py"]
    for name in names:
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(name)
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", refusing(os.listdir))
        patch.setattr(os, "scandir", refusing(os.scandir))
        mirror = scratch.mirror(work, tmp_path / "scratch")
    assert [(mirror / name).read_text() for name in names] == names and not (mirror / "data").is_symlink()
