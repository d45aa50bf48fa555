"""A native syncer loads torch's matrix product, says so, and does without it where it must."""

import subprocess
import time
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import diloco
from diloco._C_lab import has_torch_product
from diloco.cli import app

SOURCE = Path(__file__).parents[1] / "support" / "matrix_units.cpp"
TORCH = Path(torch.__file__).parent / "lib" / "libtorch_cpu.so"
USED, SIDE = "uses torch's matrix product in bf16", 512


def stand_in(folder, bias=0):
    library = folder / "matrix_units.so"
    subprocess.run(
        ["g++", "-std=c++20", "-O3", "-shared", "-fPIC", f"-DBIAS={bias}", SOURCE, "-o", library], check=True
    )
    return library


def one_merge(syncer, library, **settings):
    """Returns the weights after a merge of fixed noise, and what the syncer has logged."""
    settings |= {"merge": "iso", "sync_every": 1, "overlap_steps": 0, "num_fragments": 1, "outer_optimizer": "sgd"}
    running = syncer(env={"DILOCO_TORCH_LIBRARY": str(library)}, **settings)
    weight = torch.zeros(SIDE, SIDE, requires_grad=True)
    noise = torch.randn(SIDE, SIDE, generator=torch.Generator().manual_seed(0))
    with diloco.Learner({"w": weight}, running.endpoint) as learner, torch.no_grad():
        weight += noise
        while not (merged := learner.anchor_state_dict()["w"]).any():  # Later rounds have nothing to add.
            learner.step(1)
            time.sleep(0.05)
    running.terminate()
    running.wait_success()
    return merged, running.tail(100)


def test_a_syncer_merges_in_bf16_where_the_library_has_matrix_units(syncer, tmp_path):
    library = stand_in(tmp_path)
    found, log = one_merge(syncer, library)
    exact, log_in_lockstep = one_merge(syncer, library, mode="lockstep")
    assert USED in log and USED not in log_in_lockstep
    assert 1e-4 < (found - exact).norm() / exact.norm() < 1e-2


@pytest.mark.parametrize("library", ["", TORCH], ids=["found", "given"])
def test_the_installed_torch_is_used_if_this_processor_is_faster_in_bf16(syncer, library):
    found, log = one_merge(syncer, library)
    exact, _ = one_merge(syncer, library, mode="lockstep")
    assert "cannot use" not in log
    assert (USED in log) == has_torch_product() == (not torch.equal(found, exact))
    assert (found - exact).norm() < 1e-2 * exact.norm()


def test_a_capture_replays_although_the_processor_has_matrix_units(syncer, tmp_path):
    events, capture = tmp_path / "events.jsonl", str(tmp_path / "capture")
    _, log = one_merge(syncer, stand_in(tmp_path), event_log=events, options=["--capture", capture])
    done = CliRunner().invoke(app, ["replay", str(events), "--capture", capture])
    assert done.exit_code == 0 and USED not in log, done.output


@pytest.mark.parametrize(
    ("library", "reason"),
    [("absent.so", "cannot open"), ("libm.so.6", "lacks the function"), (None, "failed a check with known numbers")],
)
def test_without_a_sound_library_the_syncer_warns_and_merges_in_f32(syncer, tmp_path, library, reason):
    found, log = one_merge(syncer, library or stand_in(tmp_path, bias=1))
    assert "[slow-product]" in log and reason in log and USED not in log
    assert torch.equal(found, one_merge(syncer, "", mode="lockstep")[0])
