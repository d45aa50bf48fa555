"""Ordinary scripts change a few lines, and then train at two sites through a kill and a stop."""

import difflib
import math
import os
import signal
import sys
from collections import Counter

import pytest
import torch
from looping import LOOPS, Site, edited
from safetensors.torch import load_file

sys.path.append(str(LOOPS))
import common

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("warm_starts")]

IMPORT = "import torch\n", "import torch\nimport diloco\n"
WRAP = "optimizer = diloco.DiLoCoOptimizer(optimizer, model)\n"
GPT = edited(
    "gpt.py",
    IMPORT,
    ("iter_num, best_val_loss, rows = 0, 1e9,", f"{WRAP}iter_num, best, rows = 0, dict(loss=1e9),"),
    ("while True:", "for iter_num in optimizer.steps(max_iters + 1, keep=best):"),
    ("if loss < best_val_loss:", 'if loss < best["loss"]:'),
    ("best_val_loss = loss", 'best["loss"] = loss'),
    (
        "if iter_num % eval_interval == 0 and master_process:",
        "for _ in optimizer.pause(eval_interval, only_if=master_process):",
    ),
)
CLASSIFIER = edited(
    "classifier.py",
    IMPORT,
    ("scheduler = ", f"{WRAP}scheduler = "),
    ("range(EPOCHS)", "optimizer.epochs(EPOCHS, loader)"),
)


@pytest.mark.parametrize(
    ("name", "source", "lines"), [("gpt.py", GPT, 7), ("classifier.py", CLASSIFIER, 3)], ids=["gpt", "classifier"]
)
def test_a_few_lines_change_and_the_script_alone_does_what_it_did(program, tmp_path, name, source, lines):
    changes = difflib.ndiff(edited(name).splitlines(), source.splitlines())
    assert sum(line.startswith("+") for line in changes) == lines
    before, after = (
        Site(program, tmp_path / when, text).alone() for when, text in (("before", edited(name)), ("after", source))
    )

    def printed(site):
        return [{key: one[key] for key in one.keys() - {"pid", "at"}} for one in site.facts("who")]

    assert printed(after) == printed(before)


def at_two_sites(program, tmp_path, source, key):
    """Four learners train about 600 steps. One is killed after a quarter of them, and all are stopped after half."""
    first, lyon = (Site(program, tmp_path / name, source) for name in ("first", "lyon"))
    first.launch("--learners 2 --listen 127.0.0.1:0", MEET=4, PACE=0.1).invite(lyon)
    address = (first.out / "address").read_text().strip()
    lyon.launch("--learners 2 --join lyon.invite", MEET=4, PACE=0.1)
    first.wait_for(key, 150)
    os.kill(next(one["pid"] for one in first.facts(key) if one["who"] == "learner-1 0"), signal.SIGKILL)
    first.wait_for(key, 300)
    first.stop()
    first.end(), lyon.end()
    assert not first.facts("ended")
    (tmp_path / "facts/started").rename(tmp_path / "started before")
    first.launch(f"--learners 2 --listen {address}", MEET=4, PACE=0.1)
    lyon.launch("--learners 2 --join lyon.invite", MEET=4, PACE=0.1)
    first.end(), lyon.end()
    assert sorted(one["who"] for one in first.facts("ended")) == ["learner-0 0", "lyon.learner-0 0"]
    return first, lyon


def test_a_script_like_nanogpt_ends_at_least_as_low_as_alone(program, tmp_path):
    first, lyon = at_two_sites(program, tmp_path, GPT, "step")
    steps, (alone,) = first.facts("step"), Site(program, tmp_path / "alone", GPT).alone().facts("ended")
    assert len(steps) <= 660 and len({one["batch"] for one in steps}) == len(steps)
    assert len(set(range(601)) - {one["step"] for one in steps}) <= 5  # The stop and the kill end a script in step().
    far = {one["step"] for at, one in enumerate(steps) if abs(one["step"] - at) > 60}
    assert max(far, default=0) - min(far, default=0) <= 120  # These are the numbers that the killed learner had.
    for who in "learner-0 0", "lyon.learner-0 0":
        evaluated = Counter(one["evaluated"] // 100 for one in first.facts("evaluated") if one["who"] == who)
        assert len(evaluated) >= 6 and evaluated[6] == 1 and evaluated.total() <= 8
    assert {one["who"] for one in first.facts("evaluated")} == {"learner-0 0", "lyon.learner-0 0"}
    for site in first, lyon:
        saved, model = torch.load(site.folder / "ckpt.pt"), common.LanguageModel()
        model.load_state_dict(saved["model"])
        assert saved["at"] == 600 and saved["optimizer"].keys() == {"state", "param_groups"}
        assert common.text_loss(model) <= alone["ended"]
    model.load_state_dict(load_file(first.out / "model.safetensors"))  # As alone, the last step follows the checkpoint.
    assert [one["ended"] for one in first.facts("ended")] == pytest.approx([common.text_loss(model)] * 2, abs=1e-6)


def alone_on(steps):
    """Returns the classifier's loss if it trains alone on these batches.

    The order of the samples moves that loss by as much as the learners do, so the control has the run's order.
    """
    inputs, classes, _ = common.table(9600, 0).tensors
    torch.manual_seed(0)
    optimizer = torch.optim.AdamW((model := common.classifier()).parameters())
    for one in steps:
        optimizer.param_groups[0]["lr"] = one["rate"]
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs[one["samples"]]), classes[one["samples"]]).backward()
        optimizer.step()
    return common.table_loss(model)


def test_a_classifier_trains_every_sample_in_each_epoch_and_ends_at_least_as_low_as_alone(program, tmp_path):
    first, lyon = at_two_sites(program, tmp_path, CLASSIFIER, "samples")
    alone = alone_on(steps := first.facts("samples"))
    counts = Counter(sample for one in steps for sample in one["samples"])
    assert len(counts) == 9600 and min(counts.values()) == 6 and len(steps) <= 660  # Lost work is trained again.
    assert all(one["rate"] == pytest.approx(1e-3 * (1 + math.cos(math.pi * one["epoch"] / 6))) for one in steps)
    assert {one["mean"] for one in first.facts("mean")} == {1.0}
    for site in first, lyon:
        (model := common.classifier()).load_state_dict(torch.load(site.folder / "classifier.pt"))
        assert common.table_loss(model) <= alone
    torch.testing.assert_close(torch.load(first.folder / "classifier.pt"), load_file(first.out / "model.safetensors"))
