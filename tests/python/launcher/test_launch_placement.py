"""The GPUs, cores and nodes that `diloco launch` gives to the syncer's shards."""

import re

import pytest

from diloco._base.display.command import CommandError
from diloco._launcher.clusters import local, slurm
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import Ports, syncer_command


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    monkeypatch.setattr("diloco._C_light.usable_cores", lambda: 64)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5")


def options(**changes):
    usual = {"learners": 2, "ranks": 2, "shards": 2, "gpus": None, "max_restarts": 0, "stop_s": 1}
    return LaunchOptions(["train.py"], "run", **usual | changes)


def gpus(**changes):
    placement = local.placement(options(**changes))
    return [slot.variables["CUDA_VISIBLE_DEVICES"] for slot in placement.slots], placement.shard_gpus


def test_each_shard_gets_a_gpu_that_no_learner_has():
    assert gpus(merge_device="cuda") == (["0,1", "2,3"], ["4", "5"])
    assert gpus(merge_device="cuda", gpus=0) == (["", ""], ["4", "5"])
    assert gpus(merge_device="cuda:1") == (["0,1,2", "3,4,5"], [])


def test_the_advice_to_share_gpus_works_and_a_gpu_twice_in_one_learner_is_refused(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,7")
    with pytest.raises(CommandError, match="expected 6 GPUs, 2 for each learner and one for each shard") as refusal:
        gpus(merge_device="cuda")
    monkeypatch.setenv(*str(refusal.value).split()[-1].split("="))
    assert gpus(merge_device="cuda") == (["4,7", "4,7"], ["4", "7"])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,0,1,1")
    with pytest.raises(CommandError, match="learner-0 would get 0,0"):
        gpus()


@pytest.mark.parametrize(
    ("changes", "of_shard", "of_rank"),
    [({}, 16, 8), ({"gpus": 0}, 8, 12), ({"merge_device": "cuda"}, 8, 12), ({"merge_threads": 30}, 30, 1)],
)
def test_shards_and_ranks_divide_the_cores(changes, of_shard, of_rank):
    placement = local.placement(options(**changes))
    assert f"--merge-threads {of_shard} " in " ".join(syncer_command(options(**changes), placement, 1, Ports(0)))
    assert {slot.variables["OMP_NUM_THREADS"] for slot in placement.slots} == {str(of_rank)}
    assert not placement.cores.warning


def test_shards_leave_the_ranks_the_threads_that_the_user_gave_them(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "15")
    assert local.placement(options()).cores.of_shard == 2
    assert "leave 4 of this machine's 64 cores" in local.placement(options(merge_threads=3)).cores.warning


@pytest.mark.parametrize("changes", [{"syncer_node": True, "gpus": 2}, {"merge_device": "cuda"}])
def test_on_slurm_the_syncer_can_have_a_node_of_its_own(changes, monkeypatch):
    assert {"--nodes=3", "--gpus-per-node=2"} <= set(slurm.job_script(options(**changes), []).split())
    monkeypatch.setattr(slurm, "_ask", lambda *words: "n1 n2 n3" if "hostnames" in words else "NodeAddr=127.0.0.1")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[1-3]")
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    placement = slurm.placement(options(**changes))
    assert re.findall(r"--nodelist=(\w+)", str(placement.slots)) == ["n2", "n3"]
    assert placement.cores.of_shard == 32
    shared = slurm.placement(options(gpus=2))
    assert (shared.cores.of_shard, [slot.variables for slot in shared.slots]) == (16, [{"OMP_NUM_THREADS": "16"}, {}])


def test_on_slurm_bind_names_the_node_and_the_ports_behind_a_public_address(monkeypatch):
    def ask(*words):
        return "n1\nn2" if "sinfo" in words or "hostnames" in words else "NodeAddr=127.0.0.1"

    monkeypatch.setattr(slurm, "_ask", ask)
    monkeypatch.setattr("socket.gethostbyaddr", lambda name: (name, [], []))
    monkeypatch.setenv("SLURM_JOB_NODELIST", "n[1-2]")
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    public = "gate.invalid:40123,gate.invalid:40567"
    given = options(listen=public, bind="n2:29410,n2:29411")
    placement = slurm.placement(given)
    assert placement.ports == [29410, 29411]
    assert {"--nodelist=n2", "0.0.0.0:29411"} <= set(syncer_command(given, placement, 1, Ports(placement.ports[1])))
    with pytest.raises(CommandError, match="--bind: expected a node of this cluster"):
        slurm.placement(options(listen=public, bind="0.0.0.0:29410,0.0.0.0:29411"))
