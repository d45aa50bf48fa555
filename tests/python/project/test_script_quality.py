"""A small case of each regime of the comparison with a user's own script, on real pretrained models."""

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality import scripts, task
from benchmarks.quality.script_run import ScriptRun, baselines, share_of_gain, train_script


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("script", "rate", "weights", "fixed_rate"),
    [("lora", 1, "float32", 1), ("full", 10, "float32", 4), ("lora", 1, "bfloat16", 1)],
    ids=["the mean is too short", "the sum is too long", "bf16"],
)
def test_four_learners_have_nine_tenths_of_the_scripts_gain(monkeypatch, script, rate, weights, fixed_rate):
    text = partial(scripts.passages, files=task.torch_docstrings)  # which needs no further package
    monkeypatch.setitem(scripts.SCRIPTS, script, replace(scripts.SCRIPTS[script], data=text, held_out_rows=96))
    run = ScriptRun("preset=auto", script, learners=4, rate=rate, weights=weights)
    fixed = replace(run, method=f"preset=finetune sync_every=2 overlap_steps=1 outer_lr={fixed_rate}")
    before, alone, ours, of_fixed = (train_script(one).loss for one in (*baselines(run), run, fixed))
    assert alone < before - 0.2
    assert share_of_gain(before, alone, ours) >= 0.9
    assert share_of_gain(before, alone, of_fixed) < 0.7
