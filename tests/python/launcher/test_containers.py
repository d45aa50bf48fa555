"""Containers and clusters as they are: quotas of cores, the ways to ask Slurm for GPUs, and ROCm's variable."""

import os
import re

import pytest

from diloco._base.light import light
from diloco._launcher.clusters import kubernetes, local, slurm
from diloco._launcher.clusters.cores import divide
from diloco._launcher.clusters.placement import Placement, Slot, island_command
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import kernels

ALL = len(os.sched_getaffinity(0))
V1 = {"cpu/cpu.cfs_period_us": 100_000}
QUOTAS = {
    "no groups": (None, {}, ALL),
    "v2 without a quota": ("0::/a", {"a/cpu.max": "max 100000", "other/cpu.max": "1 1"}, ALL),
    "v2 above the affinity": ("0::/", {"cpu.max": f"{ALL + 1} 1"}, ALL),
    "v2 container": ("0::/", {"cpu.max": "95000 50000"}, 1),
    "v2 ancestor": ("0::/a/b", {"a/b/cpu.max": "max 100000", "a/cpu.max": "100000 100000"}, 1),
    "v2 half a core": ("0::/", {"cpu.max": "50000 100000"}, 1),
    "v1 without a quota": ("3:cpu,cpuacct:/", V1 | {"cpu/cpu.cfs_quota_us": -1}, ALL),
    "v1 with the host's path": ("3:cpu,cpuacct:/docker/id", V1 | {"cpu/cpu.cfs_quota_us": 150_000}, 1),
    "v1 of another controller": ("3:cpuset:/", V1 | {"cpu/cpu.cfs_quota_us": 100_000}, ALL),
}


def options(**changes):
    usual = {"learners": 2, "ranks": 1, "shards": 1, "gpus": None, "max_restarts": None, "stop_s": 1}
    return LaunchOptions(["train.py"], "run", **usual | changes)


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.setattr(os, "environ", {"PATH": os.environ["PATH"]})


@pytest.mark.parametrize(("groups", "quotas", "expected"), QUOTAS.values(), ids=QUOTAS)
def test_the_lowest_quota_around_the_process_bounds_its_cores(groups, quotas, expected, tmp_path):
    files = {f"sys/fs/cgroup/{name}": quota for name, quota in quotas.items()}
    for name, text in (files | ({"proc/self/cgroup": groups} if groups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert light.usable_cores(str(tmp_path)) == expected


def test_a_container_that_sees_384_cores_divides_the_46_of_its_quota(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(384))
    monkeypatch.setattr(light, "usable_cores", lambda: 46)
    assert divide(options(), ranks=2, ranks_have_gpus=True)[:2] == (23, 11)


@pytest.mark.parametrize(
    ("requests", "of_shard", "of_learner"), [({}, 4, 2), ({"syncer_cpu": "12", "learner_cpu": "6500m"}, 12, 6)]
)
def test_pods_keep_to_the_cores_that_they_request(requests, of_shard, of_learner, monkeypatch):
    monkeypatch.setattr(light, "usable_cores", lambda: 256)
    os.environ |= {"SYNCER_KEYS": "keys", "SYNCER_SERVICE": "127.0.0.1"}
    assert kubernetes.placement(options(requests=requests)).cores.of_shard == of_shard
    assert f"--cores={of_learner}" in island_command("python", options(requests=requests), in_pod=True)


@pytest.mark.parametrize("asked", [{"gpus": 8}, {"merge_device": "cuda"}])
@pytest.mark.parametrize(
    ("sbatch", "adds_its_own"),
    [
        ("--gres=gpu:h100:8", False),
        ("--gres tmp:1G,gpu:8", False),
        ("--time=9 --gpus=16", False),
        ("-G 16", False),
        ("--gres=tmp:10G --comment=gpu", True),
        ("--gres-flags=enforce-binding", True),
    ],
)
def test_a_job_asks_for_gpus_only_once(sbatch, adds_its_own, asked):
    assert ("#SBATCH --gpus-per-node" in slurm.job_script(options(**asked), sbatch.split())) == adds_its_own


def test_no_step_demands_the_gpus_of_the_whole_job(monkeypatch):
    monkeypatch.setattr(slurm, "_ask", lambda *words: "n1 n2" if "hostnames" in words else "NodeAddr=127.0.0.1")
    os.environ |= {"SLURM_JOB_NODELIST": "n[1-2]", "SLURMD_NODENAME": "n1", "SLURM_GPUS": "16"}
    slots = slurm.placement(options()).slots
    assert len(slots) == 2 and not any("SLURM_GPUS" in os.environ | slot.variables for slot in slots)


@pytest.mark.parametrize(("hip", "gpus", "shares"), [("7.0", None, "4 5"), ("7.0", 0, " "), (None, None, "0 1")])
def test_rocms_variable_is_divided_among_the_learners(hip, gpus, shares, monkeypatch):
    monkeypatch.setattr(local, "torch_versions", lambda: {"hip": hip})
    os.environ |= {"HIP_VISIBLE_DEVICES": "4,5", "CUDA_VISIBLE_DEVICES": "0,1"}
    given = [os.environ | slot.variables for slot in local.placement(options(gpus=gpus)).slots]
    assert " ".join(one["CUDA_VISIBLE_DEVICES"] for one in given) == shares
    assert ("HIP_VISIBLE_DEVICES" in given[0]) == (hip is None)


def test_a_torch_for_rocm_is_not_sent_to_cuda(monkeypatch, tmp_path):
    monkeypatch.setattr(light, "CUDA_KERNELS", False)
    monkeypatch.setattr(kernels, "torch_versions", lambda: {"hip": "7.0", "cuda": None})
    said = kernels.missing_kernels(options(), Placement([Slot(variables={"CUDA_VISIBLE_DEVICES": "0"})], tmp_path))
    assert "AMD" in said and not re.search("CUDA|nvcc|pip", said)
