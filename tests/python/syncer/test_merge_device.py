"""A syncer that merges on a device: embedded, from the command line, and under the launcher."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from launch import SUPPORT, output_of, run_diloco, run_program
from launched import events, has_merged_all, logs, report_of
from toys import small_model, train_step

import diloco
from diloco._lab.testing import syncer_program

SETTINGS: dict[str, Any] = {"mode": "lockstep", "sync_every": 4, "num_fragments": 2, "overlap_steps": 1}


def weights_after(merge_device: str | None, **settings: Any) -> dict[str, torch.Tensor]:
    model = small_model()
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        diloco.Syncer(merge_device=merge_device, **SETTINGS, **settings) as syncer,
        diloco.DiLoCoOptimizer(inner, model, syncer=syncer.endpoint, tokens=lambda: 1) as opt,
    ):
        for step in range(12):
            train_step(model, opt, step)
        return {name: value.clone() for name, value in syncer.weights().items()}


@pytest.mark.parametrize("wire_dtype", ["f32", "bf16", "int8"])
def test_a_device_merges_to_the_same_weights(device: str, wire_dtype: str) -> None:
    """The preset is left out, because a GPU's isotropic merge is another approximation than the CPU's."""
    ours, theirs = (weights_after(where, preset="none", wire_dtype=wire_dtype) for where in (device, None))
    assert ours and ours.keys() == theirs.keys()
    for name, value in ours.items():
        assert torch.equal(value, theirs[name]), name


def test_a_device_that_is_not_there_is_refused_in_one_sentence() -> None:
    with pytest.raises(ValueError, match="expected a device of torch, like cuda or cuda:1, got 'graphics card'"):
        diloco.Syncer(preset="none", merge_device="graphics card")
    with pytest.raises(ValueError, match=r"no such device that this torch can use|only \d+ that this torch can use"):
        diloco.Syncer(preset="none", merge_device="cuda:99")


def test_the_native_program_names_the_command_that_has_torch():
    native = run_program(syncer_program(), "--merge-device", "cuda")
    assert native.returncode == 2 and "run `diloco syncer` with the same options" in native.stderr
    with_torch = run_diloco("syncer", "--merge-device=cuda:99")
    assert with_torch.returncode == 2 and "that this torch can use" in with_torch.stderr


ONE_ROUND = """
import sys, torch, diloco, mock_device
from toys import with_singular_values
from torch.profiler import _ExperimentalConfig, profile
if sys.argv[1] == "mock":
    mock_device.install()
values = torch.logspace(0, -2, 40)
change, u, v = with_singular_values(values, 40, 130)

def merged(codec, **more):
    weight = torch.zeros(40, 130, requires_grad=True)
    settings = dict(preset="auto", fit=False, num_fragments=1, wire_dtype=codec, downlink_dtype="f32", shutdown_s=0.1)
    with diloco.Syncer(merge_device=sys.argv[1], **settings, **more) as syncer:
        with diloco.Learner({"w": weight}, syncer.endpoint) as learner:
            weight.data += change
            learner.step(1)
            learner.close(finish=True)
        assert (syncer.status()["merge_device"]["merges"], syncer.status()["merge_device"]["fallbacks"]) == (1, 0)
        return u.T @ syncer.weights()["w"] @ v / (3 * 0.7 * 1.6)

with profile(record_shapes=True, experimental_config=_ExperimentalConfig(profile_all_threads=True)) as seen:
    found = merged("f32")
products = (one for one in seen.profiler.kineto_results.events() if one.name() in ("aten::bmm", "aten::baddbmm"))
assert {one.dtypes()[0] for one in products} == {"c10::Half"}
assert (found - found.diag().diag()).norm() < 0.02 * found.norm()
assert 0.65 < found.diag().min() / values.mean() < found.diag().max() / values.mean() < 1.35
assert 3 * found[0, 0] < 1 and 1.45 < 3 * merged("f32", iso_floor=1.5)[0, 0] < 1.8
for codec in ("bf16", "int8", "int4"):
    assert merged(codec)[0, 0] > 0, codec

def row_factors(name, device):
    torch.manual_seed(0)
    table, change = torch.zeros(4096, 24, requires_grad=True), torch.ones(4096, 24)
    change[:8] = torch.randn(8, 24)  # Only these rows are used, and the others drift.
    settings = dict(fit=False, wire_dtype="f32", downlink_dtype="f32", merge_device=device, shutdown_s=0.1)
    with diloco.Syncer(**settings) as syncer, diloco.Learner({name: table}, syncer.endpoint) as learner:
        table.data += change
        learner.step(1)
        learner.close(finish=True)
        assert not device or syncer.status()["merge_device"]["fallbacks"] == 0
    return table.norm(dim=1) / change.norm(dim=1) / (0.7 * 1.6)

for device in (None, sys.argv[1]):
    factors = row_factors("wte", device)
    assert (factors[:8] - 4.5).abs().max() < 0.01 and factors[8:].max() < 1 and row_factors("w", device)[0] > 10
"""


def test_an_accelerator_orthogonalises_in_16_bits_with_every_codec(device):
    code = f"import sys; sys.path.append({str(SUPPORT)!r})\n{ONE_ROUND}"
    output_of(sys.executable, "-c", code, "mock" if device == "cpu" else device)


# torch loads it as a backend in every process of the launch.
BACKEND = """
import atexit, sys, torch
def load():
    if "syncer" in sys.argv:
        import mock_device
        mock_device.install()
        atexit.register(lambda: print("kernel launches:", torch.ops.mock.launches()))
        if {broken}:
            torch.ops.mock.fail_kernels()
"""


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
@pytest.mark.parametrize("broken", [False, True])
def test_the_shards_of_a_launch_merge_an_fsdp2_island_on_their_device_or_say_why_not(broken, tmp_path):
    (tmp_path / "backend.py").write_text(BACKEND.format(broken=broken))
    (tmp_path / "backend-1.dist-info").mkdir()
    (tmp_path / "backend-1.dist-info/entry_points.txt").write_text("[torch.backends]\nmock = backend:load\n")
    out, path = tmp_path / "run", f"{os.environ['PYTHONPATH']}:{tmp_path}:{SUPPORT}"
    words = ["--learners", 1, "--ranks", 2, "--gpus", 0, "--shards", 2, "--preset", "auto", "--out", out]
    words += ["--merge-device", "mock", Path(__file__).parents[3] / "examples/fsdp2_island.py", "--steps", 40]
    done = run_diloco("launch", *words, env={"PYTHONPATH": path}, timeout_s=280)
    assert done.returncode == 0 and has_merged_all(out), done.stderr + logs(out)
    rounds, launches = len(events(out, "merge")), map(int, re.findall(r"kernel launches: (\d+)", logs(out)))
    if broken:
        assert f"Merges: 0 on mock:0, and {rounds} fell back to the host (no kernel image" in done.stdout
        assert (out / "logs/syncer-1.log").read_text().count("no kernel image") == 1
        assert done.stdout.count("warning: a round was merged on the host instead of mock:0") == 1
    else:
        assert f"Merges: {rounds} on mock:0, and 0 fell back to the host." in report_of(out)
        assert sum(launches) >= rounds >= 16
