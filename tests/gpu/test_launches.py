"""Launches whose two bf16 learners and whose syncer share the first GPU. Without a GPU, the first runs on the CPU."""

import os
import re
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from launch import run_diloco
from launched import events, logs, report_of, until
from llama import llama, loss_of
from safetensors.torch import load_file

from diloco._lab.testing import Process

pytestmark = pytest.mark.timeout(400)

HAS_GPU = torch.cuda.is_available()
SIZES = (512, 4, 4096) if HAS_GPU else (64, 1, 256)
PATIENCE_S = 150
TOKENS = 200 * 8 * 64

# This launcher takes every merge for a slow one.
HASTY_LAUNCHER = """
from diloco._launcher.core import merge_gpus
from diloco.cli import main
merge_gpus.SLOW_FOR_S, merge_gpus.wanted_bytes = 0.0, lambda view: 2**30
main()
"""


@contextmanager
def launch(program, out, *options):
    """Stops the run at the end, and checks its model."""
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    variables = {"CUDA_VISIBLE_DEVICES": ",".join(3 * [first]) if HAS_GPU else ""}
    words = ["launch", "--learners", 2, *options, "--out", out, Path(__file__).with_name("llama.py"), *SIZES]
    with Process([sys.executable, *program, *map(str, words)], name="launcher", env=variables) as launcher:
        try:
            yield launcher
            stopped = run_diloco("stop", out, timeout_s=PATIENCE_S)
            assert (stopped.returncode, launcher.wait(PATIENCE_S)) == (0, 0), stopped.stderr
        except BaseException:
            print(logs(out))
            raise
        finally:
            said = "\n".join(launcher.stdout_lines + launcher.stderr_lines)
            print(said)
    logged = said + "".join(log.read_text() for log in out.glob("logs/*"))
    assert not re.findall(r".*\[(?:gpus-unused|no-cuda-kernels|slow-device-path|merge-on-host|gpu-returned)\]", logged)
    if HAS_GPU:
        assert re.search(r"Merges: [1-9][\d,]* on cuda:0, and 0 fell back", report_of(out))
        assert all(" on cuda:0: loss" in log.read_text() for log in out.glob("logs/learner-*"))
    model = llama(*SIZES)
    assert set(model.load_state_dict(load_file(out / "model.safetensors"), strict=False)[0]) <= {"lm_head.weight"}
    print(f"The saved model has a loss of {(loss := loss_of(model).item()):.3f}.")
    assert loss < 2, "an untrained model has a loss of at least 5.5"


def await_tokens(launcher, out, incarnations, tokens=TOKENS):
    """Waits until so many processes of learners have had so many tokens merged."""

    def trained():
        assert launcher.running
        merged = {one["incarnation"]: one["to"] for merge in events(out, "merge") for one in merge["members"]}
        return sum(count >= tokens for count in merged.values()) >= incarnations

    until(trained, lambda: "some learner is not merged", PATIENCE_S)


def test_bf16_learners_and_a_merge_on_the_gpu_outlive_a_kill(tmp_path):
    out = tmp_path / "run"
    with launch(["-m", "diloco"], out, "--merge-device", "cuda" if HAS_GPU else "cpu") as launcher:
        await_tokens(launcher, out, incarnations=2)
        os.kill(events(out, "join")[-1]["pid"], signal.SIGKILL)
        await_tokens(launcher, out, incarnations=3)


@pytest.mark.skipif(not HAS_GPU, reason="needs a GPU, found none")
def test_a_syncer_borrows_the_gpu_of_its_learners(tmp_path):
    out = tmp_path / "run"
    with launch(["-c", HASTY_LAUNCHER], out) as launcher:
        until(lambda: len(events(out, "start")) == 2, lambda: "the syncer has not moved", PATIENCE_S)
        before = len(events(out, "merge"))
        until(lambda: len(events(out, "merge")) > before + 50, lambda: "the moved syncer does not merge", PATIENCE_S)
        await_tokens(launcher, out, incarnations=2)


@pytest.mark.skipif(not HAS_GPU, reason="needs a GPU, found none")
def test_a_syncer_keeps_to_its_share_of_a_borrowed_gpu():
    done = run_diloco("syncer", "--merge-device", "cuda", "--bind", "127.0.0.1:0", env={"SYNCER_GPU_SHARE": "1e-6"})
    assert done.returncode != 0 and "out of memory" in done.stderr, done.stderr
