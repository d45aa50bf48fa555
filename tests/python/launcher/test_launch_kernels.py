"""A launch on GPUs says at once if the build lacks the CUDA kernels."""

from pathlib import Path
from typing import Any

import pytest
from launch import run_diloco

from diloco._base.light import light
from diloco._launcher.clusters.placement import Placement, Slot
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import kernels

ROOT = Path(__file__).resolve().parents[3]
ON_CPU, ON_GPU = (Placement([Slot(variables={"CUDA_VISIBLE_DEVICES": gpus})], Path()) for gpus in ("", "0"))
IN_POD, ON_SLURM = Placement([], Path(), in_pod=True), Placement([Slot(["srun"])], Path())


def warning(placement: Placement, **changes: Any) -> str:
    usual = {"learners": 1, "ranks": 1, "shards": 1, "gpus": None, "max_restarts": 0, "stop_s": 1}
    return kernels.missing_kernels(LaunchOptions(["train.py"], "run", **usual | changes), placement)


def test_it_is_the_first_line_and_the_run_goes_on(tmp_path: Path) -> None:
    script = [ROOT / "examples" / "minimal.py", "--steps", 30]
    done = run_diloco("launch", "--learners", 1, "--out", tmp_path / "run", *script, env={"CUDA_VISIBLE_DEVICES": "0"})
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[0].endswith("[no-cuda-kernels]") != light.CUDA_KERNELS


def test_only_a_launch_with_gpus_and_without_kernels_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(light, "CUDA_KERNELS", False)
    monkeypatch.delenv("SLURM_JOB_GPUS", raising=False)
    assert all([warning(ON_GPU), warning(IN_POD), warning(ON_SLURM, gpus=1), warning(ON_CPU, merge_device="cuda")])
    assert not any([warning(ON_CPU), warning(ON_SLURM), warning(IN_POD, gpus=0), warning(IN_POD, learners=0)])
    monkeypatch.setenv("SLURM_JOB_GPUS", "0")
    assert warning(ON_SLURM)
    monkeypatch.setattr(light, "CUDA_KERNELS", True)
    assert not warning(ON_GPU)


@pytest.mark.parametrize(
    ("cuda", "first"), [("13.0", "run `pip install 'cuda"), ("12.8", "set CUDA_HOME"), (None, "install a torch")]
)
def test_the_remedy_suits_the_torch_and_has_the_commands_of_the_guide(
    cuda: str | None, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(light, "CUDA_KERNELS", False)
    monkeypatch.setattr(kernels, "torch_versions", lambda: {"cuda": cuda})
    assert f"To build them, {first}" in warning(ON_GPU)
    for command in warning(ON_GPU).split("`")[1].split(" && "):
        assert command in (ROOT / "docs" / "guides" / "install.md").read_text()
