"""`diloco launch --slurm` on a real Slurm, and the manifests of `--kubernetes`, whose pods run here as processes."""

from __future__ import annotations

import json
import re
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
from ended import gone
from launch import run_diloco
from launched import SCRIPT, SMALL, assert_delivered, events, logs, saved_model, seen_by, training, until
from slurm_cluster import Cluster

from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement
from diloco._tools.launch.slurm import dialled_as, job_script
from diloco.testing import Process


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
def test_a_slurm_job_continues_after_a_requeue_and_a_lost_node_costs_one_learner(
    host, process, cleanup, tmp_path_factory, tmp_path
) -> None:
    cluster = Cluster(tmp_path_factory.mktemp("slurm"), host("cluster"), process)  # a socket's path must be short
    cleanup.callback(cluster.close)
    out = tmp_path / "my run"
    words = ["launch", "--slurm", "--sbatch", "--time=10 --comment 'a b'", "--max-tokens", "2e7", "--out", out, *SMALL]
    done = run_diloco(*words, "--max-restarts", 1, SCRIPT, "127.0.0.1:9", tmp_path, env=cluster.env, place=cluster.host)
    assert done.returncode == 0, done.stderr
    (job,) = re.findall(r"Submitted Slurm job (\d+)", done.stdout)
    assert cluster.ask("squeue", "-h", "-j", job, "-o", "%l %k") == "10:00 a b"
    first = [seen_by(out, training(out, name)) for name in ("learner-0", "learner-1")]
    assert [(seen["SLURMD_NODENAME"], seen["SLURM_CPUS_ON_NODE"]) for seen in first] == [("n1", "2"), ("n2", "2")]
    without_keys = run_diloco("status", (out / "address").read_text().strip(), place=cluster.host)
    assert without_keys.returncode == 1 and "wants keys" in without_keys.stderr

    cluster.ask("scontrol", "requeue", job)
    stays, lost = (training(out, name, life=2) for name in ("learner-0", "learner-1"))
    progress = out / "logs/launch.log"
    for text in ("merged 100% of the new tokens", "The trained parameters are in", "Continuing the run after"):
        assert text in progress.read_text(), logs(out)

    cluster.ask("scontrol", "update", "nodename=n2", "state=down", "reason=test")
    assert gone(lost["pid"], 60)
    until(lambda: "its 1 restart is used up" in progress.read_text(), lambda: logs(out))
    (tmp_path / "hurry").touch()
    until(lambda: "JobState=COMPLETED" in cluster.ask("scontrol", "show", "job", job), lambda: logs(out))
    assert_delivered(out, stays)
    assert "Learners that did not finish: learner-1." in progress.read_text()
    saved_model(out)


def test_a_job_takes_whole_nodes_unless_the_user_asks_for_cpus() -> None:
    options = LaunchOptions(["train.py"], "run", 4, 8, shards=1, gpus=8, max_restarts=3, stop_s=60)
    wanted = set(re.findall(r"#SBATCH (\S+)", job_script(options, ["--time=10"])))
    assert {"--exclusive", "--nodes=4", "--gpus-per-node=8", "--signal=B:TERM@180"} <= wanted
    for own in (["-c", "4"], ["--cpus-per-task=4"]):
        assert "--exclusive" not in job_script(options, own)


@pytest.mark.parametrize(("node", "host", "bind"), [("127.0.0.1", "127.0.0.1", "0.0.0.0"), ("::1", "[::1]", "[::]")])
def test_the_syncer_listens_on_the_kind_of_address_that_its_node_has(node: str, host: str, bind: str) -> None:
    placement = Placement([], dialled_as(node), Path("keys"))
    assert (placement.host, placement.bind) == (host, bind)


def write_manifests(tmp_path: Path, *words: object) -> dict[tuple[str, str], Any]:
    done = run_diloco("launch", "--kubernetes", "image:1", "--out", tmp_path / "My run", "--max-tokens", "2e7", *words)
    assert done.returncode == 0 and "never been run on a cluster" in done.stdout, done.stderr
    file = tmp_path / "My run/kubernetes.json"
    assert file.stat().st_mode & 0o077 == 0
    items = json.loads(file.read_text())["items"]
    return {(one["kind"], one["metadata"]["name"].removeprefix("diloco-my-run")): one for one in items}


def test_manifests_fit_the_schemas_and_restart_one_learner_alone(tmp_path: Path) -> None:
    import kubernetes_validate

    merging = ["--shards", 2, "--merge-device", "cuda", "--merge-threads", 6]
    manifests = write_manifests(tmp_path, "--learners", 4, "--ranks", 8, *merging, "train.py")
    (syncer,) = manifests["Job", "-syncer"]["spec"]["template"]["spec"]["containers"]
    assert syncer["resources"] == {"requests": {"cpu": "12"}, "limits": {"nvidia.com/gpu": "2"}}
    assert len(manifests) == 6
    for one in manifests.values():
        kubernetes_validate.validate(one, "1.33", strict=True)
    learners = manifests["Job", "-learners"]["spec"]
    assert (learners["completionMode"], learners["parallelism"], learners["backoffLimitPerIndex"]) == ("Indexed", 4, 3)
    assert learners["template"]["spec"]["containers"][0]["resources"] == {"limits": {"nvidia.com/gpu": "8"}}
    assert set(manifests["Secret", "-learners"]["stringData"]) == {"learner.secret", "syncer.public"}
    learners["backoffLimitPerPod"] = 1
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(manifests["Job", "-learners"], "1.33", strict=True)


def mount_secret(secret: dict[str, Any], directory: Path, mode: int) -> None:
    """As the kubelet does."""
    (directory / "..2026_01_01").mkdir(parents=True)
    (directory / "..data").symlink_to("..2026_01_01")
    for name, text in secret["stringData"].items():
        (directory / "..data" / name).write_text(text)
        (directory / "..data" / name).chmod(mode)
        (directory / name).symlink_to(f"..data/{name}")


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
def test_the_pods_of_the_manifests_train_to_the_budget(host, process, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("sync_every = 8\nnum_fragments = 4\n")
    manifests = write_manifests(tmp_path, "--learners", 1, "--config", tmp_path / "run.toml", SCRIPT, "a:9", tmp_path)
    (tmp_path / "hosts").write_text("127.0.0.1 localhost diloco-my-run-syncer\n")
    node, out = host("node", hosts_file=tmp_path / "hosts"), tmp_path / "volume"
    service = {"SERVICE_HOST": "10.0.0.9", "SERVICE_PORT": "29410", "SERVICE_PORT_SHARD_0": "29410"}
    service |= {"PORT": "tcp://10.0.0.9:29410", "PORT_29410_TCP_ADDR": "10.0.0.9", "PORT_29410_TCP_PORT": "29410"}
    of_services = {f"DILOCO_{name}{key}": value for name in ("", "SYNCER_") for key, value in service.items()}

    def start(job: str) -> Process:
        pod = manifests["Job", job]["spec"]["template"]["spec"]
        secrets = tmp_path / f"secrets{job}"
        if not secrets.exists():
            mount_secret(manifests["Secret", job], secrets, pod["volumes"][0]["secret"]["defaultMode"])

        def here(text: str) -> str:
            return text.replace("/diloco/secrets", str(secrets)).replace("/diloco/run", str(out))

        (container,) = pod["containers"]
        env = {one["name"]: here(one.get("value", "0")).replace("$(INDEX)", "0") for one in container["env"]}
        argv = [sys.executable, *map(here, container["command"][1:])]
        return process(Process, argv, name=job, env=env | of_services, place=node)

    learner = start("-learners")
    learner.wait_line("waiting for the syncer")
    syncer = start("-syncer")
    evicted = training(out, "learner-0")
    learner.send_signal(signal.SIGTERM)
    assert learner.wait() == 143  # so Kubernetes replaces the pod
    assert gone(evicted["pid"], 0) and syncer.running

    (tmp_path / "hurry").touch()
    assert start("-learners").wait() == 0
    assert syncer.wait() == 0, syncer.tail()
    assert_delivered(out, events(out, "join")[-1])
    saved_model(out)
