"""int4 with fewer than four bits, between a real learner and a real syncer."""

import time

import pytest
import torch
from launch import run_diloco

import diloco

SHAPE, SYNCS = (512, 1024), 6


def train(tmp_path, dtype=torch.float32, **bits):
    """Returns the bits that a value took up and down, and how far the model is from one that was trained alone."""
    torch.manual_seed(0)
    model, log = torch.nn.Linear(*SHAPE[::-1], bias=False, dtype=dtype), tmp_path / "log"
    first, alone = model.weight.detach().float().clone(), model.weight.detach().float().clone()
    settings = {
        "preset": "finetune",
        "wire_dtype": "int4",
        "downlink_dtype": "int4",
        "sync_every": 1,
        "overlap_steps": 0,
    }
    with diloco.Syncer(event_log=log, capture=tmp_path / "capture", chunk_bytes=65536, **settings, **bits) as syncer:
        optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, syncer.endpoint)
        before = optimizer.stats()
        while syncer.status()["rounds_merged"] < SYNCS:
            model.weight.grad = torch.randn(SHAPE, dtype=dtype)
            alone -= 0.01 * model.weight.grad
            optimizer.step()
            time.sleep(0.02)  # the pace of a step
        optimizer.close(finish=True)
        values, after = syncer.status()["rounds_merged"] * first.numel(), optimizer.stats()
        error = (syncer.weights()["weight"] - alone).square().sum() / (alone - first).square().sum()
    done = run_diloco("replay", log, "--capture", tmp_path / "capture")
    assert done.returncode == 0, done.stdout + done.stderr
    return [8 * (after[name] - before[name]) / values for name in ("bytes_out", "bytes_in")], error


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_value_takes_the_bits_of_the_settings_and_the_errors_do_not_add_up(tmp_path, dtype):
    (up, down), error = train(tmp_path, dtype, wire_bits=2, downlink_bits=3)
    assert 1.5 < up < 2.3 and 1.5 < down < 3.3
    assert error < 0.07  # One sync alone loses 10 %.


def test_bits_need_int4():
    with pytest.raises(ValueError, match="wire_bits needs wire_dtype = int4, got bf16"):
        diloco.Syncer(preset="none", wire_bits=2)
