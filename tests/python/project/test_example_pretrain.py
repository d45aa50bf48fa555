"""The pretraining example at a small size."""

import argparse
import json
import os
import re
import runpy
import shutil
import signal
from pathlib import Path

import pytest
import torch
from launch import run_diloco
from launched import events, logs, training
from quiet import assert_quiet
from safetensors.torch import load_file

SCRIPT = Path(__file__).parents[3] / "examples" / "pretrain_gpt2.py"


def held_out_loss(folder):
    """That of a saved model, on the rows that the example holds out of argparse's source."""
    example = runpy.run_path(str(SCRIPT))
    tokenizer = example["AutoTokenizer"].from_pretrained("openai-community/gpt2")
    rows = example["read_rows"]([Path(argparse.__file__)], tokenizer, 32)[-example["HELD_OUT_ROWS"] :]
    return example["held_out_loss"](example["GPT2LMHeadModel"].from_pretrained(folder), rows, torch.device("cpu"))


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_gpt2_lowers_its_held_out_loss_through_a_kill(program, tmp_path):
    out, saved = tmp_path / "run", tmp_path / "gpt2"
    folder = tmp_path / "text"
    (folder / "inner").mkdir(parents=True)
    shutil.copy(argparse.__file__, folder / "inner")
    (folder / ".index").write_bytes(b"\xff")
    words = ["launch", "--learners", 2, "--preset", "auto", "--setting", "num_fragments=4"]
    # In lockstep no learner can spend this small budget while the other one starts.
    words += ["--setting", "min_quorum=2", "--setting", "mode=lockstep", "--out", out, SCRIPT, "--save", saved]
    words += ["--layers", 2, "--width", 32, "--batch", 1, "--length", 32, "--lr", 1e-2, "--text", folder]
    words += ["--steps", 250]
    launcher = program(*words, module="diloco")
    os.kill(training(out, "learner-1")["pid"], signal.SIGKILL)
    assert launcher.wait(400) == 0, launcher.tail() + logs(out)
    assert_quiet(tmp_path, launcher.stdout_lines)
    said = "\n".join(launcher.stdout_lines)
    assert "a sync every 16 steps" in said and "with 1 learner restart." in said
    assert len({member["incarnation"] for merge in events(out, "merge") for member in merge["members"]}) == 3
    before, *between, after = map(
        float, re.findall(r"held-out loss .*: (\S+)", (out / "logs/learner-0.log").read_text())
    )
    assert after < 0.6 * before
    curve = [value for _, value in json.loads((out / "history.json").read_text())["curves"]["figures"]["eval_loss"]]
    assert between and len(curve) >= len(between) + 2
    assert [curve[0], curve[-1]] == pytest.approx([before, after], abs=1e-3)
    merged = load_file(out / "model.safetensors")
    assert all(torch.equal(values, merged[name]) for name, values in load_file(saved / "model.safetensors").items())


@pytest.mark.timeout(900)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_gpt2_trains_at_two_sites_through_a_kill_a_stop_and_a_continuation(program, tmp_path):
    out, here = tmp_path / "run", tmp_path / "here"
    script = [SCRIPT, "--layers", 2, "--width", 32, "--batch", 1, "--length", 32, "--lr", 1e-2, "--steps", 500]
    listen = ["--listen", "127.0.0.1:0", "--preset", "auto", "--out", out]
    # In lockstep no learner can spend this small budget while the other one starts.
    listen += ["--setting", "num_fragments=4", "--setting", "min_quorum=2", "--setting", "mode=lockstep"]
    join = ["--join", "lyon.invite", "--out", here]

    def launch(words):
        words = ["launch", "--learners", 1, *words, *script, "--text", argparse.__file__]
        return program(*words, module="diloco", cwd=tmp_path)

    def one_model(*launchers):
        assert [one.wait(400) for one in launchers] == [0, 0], "".join(one.tail() for one in launchers) + logs(here)
        assert_quiet(tmp_path, *(one.stdout_lines for one in launchers))
        (model,) = {(site / "model.safetensors").read_bytes() for site in (out, here)}
        return model

    first = launch(listen)
    first.wait_line("lets another site join", stream="stdout")
    assert run_diloco("invite", out, "lyon", cwd=tmp_path).returncode == 0
    lyon = launch(join)
    os.kill(training(out, "lyon.learner-0")["pid"], signal.SIGKILL)
    training(out, "lyon.learner-0", incarnation=2)
    assert run_diloco("stop", out).returncode == 0
    at_the_stop, stopped = one_model(first, lyon), held_out_loss(out / "model")
    assert at_the_stop != one_model(launch(listen), launch(join))
    before, *_, after = map(float, re.findall(r"held-out loss .*: (\S+)", (out / "logs/learner-0.log").read_text()))
    assert after == pytest.approx(held_out_loss(out / "model"), abs=1e-3)
    assert after < stopped < before and after < 0.6 * before
    assert run_diloco("audit", out, here).returncode == 0
