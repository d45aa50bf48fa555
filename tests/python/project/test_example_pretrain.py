"""The pretraining example at a small size."""

import argparse
import os
import re
import signal
from pathlib import Path

import pytest
import torch
from launched import events, logs, training
from safetensors.torch import load_file

SCRIPT = Path(__file__).parents[3] / "examples" / "pretrain_gpt2.py"


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_gpt2_lowers_its_held_out_loss_through_a_kill(program, tmp_path):
    out, saved = tmp_path / "run", tmp_path / "gpt2"
    words = ["launch", "--learners", 2, "--preset", "pretrain", "--max-tokens", 8000, "--setting", "num_fragments=4"]
    # In lockstep no learner can spend this small budget while the other one starts.
    words += ["--setting", "min_quorum=2", "--setting", "mode=lockstep", "--out", out, SCRIPT, "--save", saved]
    words += ["--layers", 2, "--width", 32, "--batch", 1, "--length", 32, "--lr", 1e-2, "--text", argparse.__file__]
    launcher = program(*words, module="diloco")
    os.kill(training(out, "learner-1")["pid"], signal.SIGKILL)
    assert launcher.wait(400) == 0, launcher.tail() + logs(out)
    said = "\n".join(launcher.stdout_lines)
    assert "Expect a sync every 16 steps" in said and "with 1 learner restart." in said
    assert len({member["incarnation"] for merge in events(out, "merge") for member in merge["members"]}) == 3
    before, after = map(float, re.findall(r"held-out loss .*: (\S+)", (out / "logs/learner-0.log").read_text()))
    assert after < 0.6 * before
    merged = load_file(out / "model.safetensors")
    assert all(torch.equal(values, merged[name]) for name, values in load_file(saved / "model.safetensors").items())
