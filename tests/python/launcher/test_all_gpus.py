"""The README's launch of an unchanged script, on all GPUs of this machine. `make test-gpu` shows what it prints."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from launch import SUPPORT, run_diloco
from launched import events, logs, until

from diloco._lab.testing import Process

README = Path(__file__).parents[3] / "README.md"
TOKENS = 20_000  # Each incarnation of a learner trains on so many. A step of one rank has 128.
PATIENCE_S = 150


def readmes_command() -> list[str]:
    """The launcher divides the GPUs by itself, so a number of learners is left out."""
    [line] = re.findall(r"(?m)^diloco (launch --trainer --listen .*)$", README.read_text())
    return re.sub(r"--learners \d+", "", line).replace("HOST:PORT", "127.0.0.1:0").split()


def loss_of_saved_model(folder: Path) -> float:
    from transformers import AutoModelForCausalLM  # Other tests are collected without it.

    tokens = torch.arange(16, 32)[None]
    return float(AutoModelForCausalLM.from_pretrained(folder)(tokens, labels=tokens).loss.detach())


def await_training(launcher: Process, out: Path, restarts: int) -> list[dict[str, Any]]:
    """Waits until every learner and every restarted one has enough tokens merged. Returns their `join` events."""

    def trained() -> list[dict[str, Any]]:
        assert launcher.running
        joins = list({join["incarnation"]: join for join in events(out, "join")}.values())
        merged = {one["incarnation"]: one["to"] for merge in events(out, "merge") for one in merge["members"]}
        enough = [join for join in joins if merged.get(join["incarnation"], 0) >= TOKENS]
        return enough if len(enough) == len(list(out.glob("logs/learner-*.log"))) + restarts else []

    joins: list[dict[str, Any]] = until(trained, lambda: "some learner is not merged", PATIENCE_S)
    return joins


@pytest.mark.timeout(4 * PATIENCE_S)
def test_the_readmes_command_outlives_a_kill_and_leaves_a_model_at_a_stop(
    device: str, process: Callable[..., Process], tmp_path: Path
) -> None:
    shutil.copy(SUPPORT / "endless_trainer.py", tmp_path / "train.py")
    out, words = tmp_path / "run1", readmes_command()
    ranks, env = torch.cuda.device_count(), {}
    if device == "cpu":  # The launcher would make two learners of two ranks from four GPUs too.
        ranks, env = 4, {"CUDA_VISIBLE_DEVICES": ""}
        words[1:1] = ["--learners", "2", "--ranks", "2"]
    launcher = process(Process, [sys.executable, "-m", "diloco", *words], name="launcher", cwd=tmp_path, env=env)
    try:
        joins = await_training(launcher, out, restarts=0)
        devices = [file.read_text() for file in tmp_path.glob("device-*")]
        assert [name.split()[0] for name in devices] == [device] * ranks
        assert device == "cpu" or len(set(devices)) == ranks, f"some ranks share a GPU: {devices}"

        os.kill(joins[-1]["pid"], signal.SIGKILL)
        await_training(launcher, out, restarts=1)

        stopped = run_diloco("stop", "run1", cwd=tmp_path, timeout_s=PATIENCE_S)
        assert (stopped.returncode, launcher.wait(PATIENCE_S)) == (0, 0), stopped.stderr
    except BaseException:  # `make test-gpu` interrupts a test that takes too long.
        print(logs(out))
        raise
    finally:
        said = "\n".join(launcher.stdout_lines + launcher.stderr_lines)
        print(f"$ diloco {' '.join(words)}\n{said}")

    assert "with 1 learner restart" in said
    logged = said + "".join(log.read_text() for log in out.glob("logs/*"))
    assert not re.findall(r".*\[(?:gpus-unused|no-cuda-kernels|slow-device-path)\]", logged)
    loss = loss_of_saved_model(out / "model")
    print(f"The saved model has a loss of {loss:.3f}.")
    assert loss < 2, "an untrained model has a loss of 4.2"
