"""Reading the weights from one shard may take longer than the next one waits for a silent client."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager

import pytest
import torch
from safetensors.torch import load_file
from slow_downlink import slow_downlink
from torch import nn

import diloco
from diloco._base.light import light
from diloco.cli.export import run_export

WIDTH = 128


@contextmanager
def two_shards(model, first_takes_s):
    settings = {"preset": "finetune", "num_fragments": 2}
    with (
        diloco.Syncer(shard="0/2", **settings) as first,
        diloco.Syncer(shard="1/2", **settings) as second,
        slow_downlink(first.endpoint, 4 * WIDTH**2 / first_takes_s) as slow,
    ):
        diloco.Learner(model, f"{first.endpoint},{second.endpoint}").close()
        yield f"{slow},{second.endpoint}"


@pytest.fixture
def model():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))


def assert_exports(source, model, file):
    run_export.__wrapped__(str(source), file)
    torch.testing.assert_close(load_file(file), dict(model.state_dict()), rtol=0, atol=0)


def test_an_export_outlasts_the_wait_for_a_first_frame(model, tmp_path):
    with two_shards(model, first_takes_s=8) as syncer:
        assert_exports(syncer, model, tmp_path / "model.safetensors")


@pytest.mark.timeout(300)
def test_a_snapshot_outlasts_the_wait_for_its_reader(model, tmp_path):
    with two_shards(model, first_takes_s=70) as syncer, ThreadPoolExecutor() as beside:
        taken = beside.submit(diloco.snapshot, syncer, tmp_path / "snapshot", patience_s=200)
        while wait([taken], timeout=1).not_done:  # An idle shard does not look at its clock.
            light.query_status(syncer.split(",")[1], 30.0, ("", ""))
        taken.result()
    assert_exports(tmp_path / "snapshot", model, tmp_path / "model.safetensors")
