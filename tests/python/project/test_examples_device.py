"""The examples and the manual's recipes on the mock device. docs/dev/testing.md names those that cannot run there."""

import argparse
import json
import re
import textwrap
from pathlib import Path

import pytest
from launch import SUPPORT, run_diloco
from launched import assert_loss_falls, logs

ROOT = Path(__file__).parents[3]
STEPS = 60
FIRST_STEPS = 8  # in which a learner looks for master weights and for swapped values
pytestmark = [pytest.mark.timeout(600), pytest.mark.frameworks, pytest.mark.usefixtures("warm_starts")]


@pytest.fixture
def launch(tmp_path):
    """On every rank the kernels must run, and no steady step may wait. It returns the learner's log."""

    def run(*script, ranks=1, options=()):
        words = ["--learners", 1, "--ranks", ranks, "--gpus", 0, "--preset", "auto", "--out", "run", *options]
        done = run_diloco("launch", *words, SUPPORT / "on_mock_device.py", *script, cwd=tmp_path, timeout_s=500)
        assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "run")
        assert "with 0 learner restarts" in done.stdout
        for rank in range(ranks):
            report = json.loads((tmp_path / f"device-{rank}.json").read_text())
            assert report["launches"] >= report["kernel"] >= 4 and report["host"] == 0, report
            steady = slice(FIRST_STEPS, -1)  # The last step of a loop waits for the final weights.
            assert set(report["waits"][steady]) == set(report["unpinned"][steady]) == {0}, report
        log = (tmp_path / "run/logs/learner-0.log").read_text()
        assert "slow-device-path" not in log
        return log

    return run


@pytest.fixture
def changed(tmp_path):
    """Writes a script with some words replaced."""

    def write(text, changes):
        for old, new in changes.items():
            assert old in text
            text = text.replace(old, new)
        (script := tmp_path / "train.py").write_text(text)
        return script

    return write


def example(name):
    return ROOT / "examples" / f"{name}.py"


def recipe(page, word):
    """The first block of that page that has the word."""
    blocks = re.findall(r"^```(?:python|diff)\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    return next(block for block in blocks if word in block)


@pytest.mark.parametrize("name", ["ddp_island", "fsdp2_island", "finetune_lora", "hf_trainer"])
def test_an_example_that_finds_its_device(launch, name):
    log = launch(example(name), "--steps", STEPS, ranks=1 + name.endswith("island"))
    assert_loss_falls(log, STEPS)


def test_gpt2(launch):
    small = ["--layers", 1, "--width", 16, "--batch", 1, "--length", 8, "--text", argparse.__file__]
    assert "at step 0, on mock" in launch(example("pretrain_gpt2"), *small, "--steps", 36)


def test_minimal(launch):
    assert_loss_falls(launch("--default", example("minimal"), "--steps", STEPS), STEPS)


def test_without_optimizer(launch):
    assert "step 150  loss 0.0" in launch("--default", example("without_optimizer"))


def test_recover(launch, changed):
    script = changed((SUPPORT / "recovering_learner.py").read_text(), {"10_000": str(STEPS), "% 200": f"% {STEPS - 1}"})
    first, last = map(float, re.findall(r"loss (\S+),", launch("--default", script)))
    assert last < first


def test_lightning(launch, changed):
    choice = 'accelerator="auto" if torch.cuda.is_available() else "cpu"'
    changes = {choice: "**DEVICE", "import torch\n": "import torch\nfrom lightning_on_mock import DEVICE\n"}
    assert_loss_falls(launch(changed(example("lightning_trainer").read_text(), changes), "--steps", STEPS), STEPS)


def test_a_trainer_that_the_launcher_joins(launch, changed):
    script = changed(example("hf_trainer").read_text(), {"    join(": "    # join("})
    assert "step 20: loss" in launch(script, "--steps", 24, options=["--trainer"])


def test_the_guides_loop(launch, changed):
    script = changed(recipe("docs/guides/training.md", "DiLoCoOptimizer"), {'else "cpu"': 'else "mock"'})
    launch(script, "--text", argparse.__file__, "--steps", 15, options=["--setting", "sync_every=4"])


BEGINNING = f"""\
import torch, diloco
STEPS, EPOCHS = {STEPS}, 1
model = torch.nn.Sequential(torch.nn.Embedding(64, 64), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 64))
dataset = torch.arange(32 * STEPS) % 64
batch = dataset[:32].to("mock")
def evaluate(model):
    return model(batch.to("mock")).square().mean()
def loss_of(model, _):
    return evaluate(model)
def train():
    optimizer.zero_grad()
    evaluate(model).backward()
    optimizer.add_tokens(32)
    optimizer.step()
"""
MOVE, LOOP = 'model.to("mock")\n', "for _ in range(STEPS):\n    train()\n"
WRAP = MOVE + "optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)\n"
# The page, a word of the recipe, and a script that has the recipe in place of RECIPE.
RECIPES = {
    "readme": ("README.md", "+import diloco", MOVE + "random_batch = lambda: batch\nRECIPE"),
    "muon": (
        "docs/reference/learners.md",
        "Muon",
        MOVE + "matrices, rest = ([p for p in model.parameters() if p.dim() == n] for n in (2, 1))\nRECIPE" + LOOP,
    ),
    "data": ("docs/guides/data.md", "epochs(", MOVE + "RECIPE"),
    "files": (
        "docs/guides/data.md",
        "ByFile",
        WRAP + "SAMPLES_PER_FILE = 96\nRECIPEfor _ in optimizer.batches(loader, steps=STEPS):\n    train()\n",
    ),
    "lower layer": ("docs/reference/learners.md", "ProgressLR", MOVE + "RECIPE"),
    "recovery": (
        "docs/reference/learners.md",
        "range(first",
        WRAP + "loader, scheduler = diloco.data.ShareLoader(dataset, (0, 1)), diloco.ProgressLR(optimizer)\nRECIPE",
    ),
    "checkpoint": (
        "docs/reference/learners.md",
        "load_state_dict",
        WRAP
        + "saved = {'model': model.state_dict(), 'optimizer': optimizer.state_dict()}\noptimizer.close()\nRECIPE"
        + LOOP,
    ),
    "accelerate": (
        "docs/reference/frameworks.md",
        "accelerator.prepare",
        "from accelerate import Accelerator\n"
        "accelerator, loader = Accelerator(), torch.utils.data.DataLoader(dataset, 32)\n"
        "RECIPEoptimizer.add_tokens = wrapper.add_tokens\nfor batch in loader:\n    train()\n",
    ),
}


@pytest.mark.parametrize(("page", "word", "script"), RECIPES.values(), ids=RECIPES)
def test_a_recipe(launch, changed, page, word, script):
    lines = re.sub(r"(?m)^-.*\n", "", recipe(page, word))
    text = textwrap.dedent(re.sub(r"(?m)^\+", " ", lines)).replace("...", "train()")
    launch(changed(BEGINNING + script, {"RECIPE": text}), options=["--max-tokens", 32 * (STEPS + 20)])
