"""`diloco launch --slurm` on a real Slurm, and the manifests of `--kubernetes`, whose pods run here as processes."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from ended import gone
from launch import SUPPORT, output_of, run_diloco
from launched import SCRIPT, SMALL, assert_delivered, events, logs, saved_model, seen_by, training, until
from pods import node_of, start_pod, write_manifests
from slurm_cluster import Cluster

from diloco._base.display.command import CommandError
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import read_index
from diloco._launcher.clusters import slurm
from diloco._launcher.clusters.placement import Placement, dialled_as
from diloco._launcher.clusters.slurm import job_script
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites import keys
from diloco._launcher.state.endings import ALWAYS_AGAIN, NEVER_AGAIN
from diloco._model.state.serialise import unpack

RECOVERS = SUPPORT / "recovering_script.py"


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
    assert "so it requests none" in done.stdout and "mem=1800M" in cluster.ask("scontrol", "show", "job", job)
    without_keys = run_diloco("status", (out / "address").read_text().strip(), place=cluster.host)
    assert without_keys.returncode == 1 and "wants keys" in without_keys.stderr

    cluster.ask("scontrol", "requeue", job)
    stays, lost = (training(out, name, incarnation=2) for name in ("learner-0", "learner-1"))
    progress = out / "logs/launch.log"
    for text in ("The launch was stopped.", "load it with", "Continuing the run with"):
        assert text in progress.read_text(), logs(out)
    assert "% of the new " not in progress.read_text()  # It is said only if some are not merged.

    cluster.ask("scontrol", "update", "nodename=n2", "state=down", "reason=test")
    assert gone(lost["pid"], 60)
    until(lambda: "its 1 restart is used up" in progress.read_text(), lambda: logs(out))
    (tmp_path / "hurry").touch()
    until(lambda: "JobState=COMPLETED" in cluster.ask("scontrol", "show", "job", job), lambda: logs(out))
    assert_delivered(out, stays)
    assert "Learners that did not finish: learner-1." in progress.read_text()
    saved_model(out)


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
def test_a_preempted_job_is_saved_and_continues_with_its_optimizer_state(host, process, cleanup, tmp_path_factory):
    home = tmp_path_factory.mktemp("slurm")
    cluster, out = Cluster(home, host("cluster"), process), home / "run"
    cleanup.callback(cluster.close)
    words = ["launch", "--slurm", "--learners", 1, "--preset", "auto", "--max-restarts", 0, "--out", out, RECOVERS]
    assert run_diloco(*words, env=cluster.env, place=cluster.host, cwd=home).returncode == 0
    training(out, "learner-0")
    cluster.ask("sbatch", "--partition=urgent", "--nodes=2", "--exclusive", "--output=/dev/null", "--wrap=true")
    training(out, "learner-0", incarnation=2)
    said = (out / "logs/launch.log").read_text()
    assert "load it with" in said and "used up" not in said, said
    seen = torch.load(home / "seen/start-0-0")
    assert seen["step"] == seen["schedule"] == seen["counted"] > 0


@pytest.mark.parametrize(("sbatch", "requested"), [([], True), (["-c", "32"], True), (["--gres=gpu:a100:8"], False)])
def test_a_job_requests_a_gpu_for_each_rank_where_slurm_offers_them(sbatch, requested, monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(slurm, "_ask", lambda *_: "1")
    monkeypatch.setattr("shutil.which", str)
    slurm.submit(LaunchOptions([], str(tmp_path), 2, 8, 1, None, None, 60, save_s=900), sbatch)
    wanted = (tmp_path / "job.sh").read_text().split()
    assert ("--gpus-per-node=8" in wanted) == requested and "--signal=B:TERM@960" in wanted


def test_a_job_script_is_private_and_its_paths_stay_text(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(slurm, "_ask", lambda *_: "1")
    monkeypatch.setattr("shutil.which", str)
    monkeypatch.chdir(tmp_path)
    options = LaunchOptions(["train.py", "--token=it's\n$(touch made)"], "a; $(touch made)", 1, 1, 1, 0, None, 60)
    slurm.submit(options, [])
    script = Path(options.out, "job.sh")
    assert [one.stat().st_mode & 0o077 for one in (script, script.with_name("logs"))] == [0, 0]
    shown = output_of("sh", "-c", script.read_text().replace("\nexec ", "\nprintf '%s\\n' "))
    assert LaunchOptions.from_json(shown.splitlines()[-1]) == options and not Path("made").exists()
    for out in ("a\ntouch made", "a\\b"):
        with pytest.raises(CommandError, match="--out"):
            slurm.submit(replace(options, out=out), [])
        assert not Path(out).exists()


def test_a_job_takes_whole_nodes_unless_the_user_asks_for_cpus() -> None:
    options = LaunchOptions(["train.py"], "run", 4, 8, shards=1, gpus=8, max_restarts=3, stop_s=60)
    wanted = set(re.findall(r"#SBATCH (\S+)", job_script(options, ["--time=10"])))
    assert {"--exclusive", "--nodes=4", "--gpus-per-node=8", "--signal=B:TERM@180"} <= wanted
    for own in (["-c", "4"], ["--cpus-per-task=4"]):
        assert "--exclusive" not in job_script(options, own)
    assert "--mem=0" in wanted and "--mem=0" not in job_script(options, ["--mem-per-gpu=80G"])


@pytest.mark.parametrize(("node", "host", "bind"), [("127.0.0.1", "127.0.0.1", "0.0.0.0"), ("::1", "[::1]", "[::]")])
def test_the_syncer_listens_on_the_kind_of_address_that_its_node_has(node: str, host: str, bind: str) -> None:
    placement = Placement([], Path("keys"), dialled_as(node))
    assert (placement.host, placement.bind) == (host, bind)


def test_each_run_has_names_of_its_own_and_keeps_them(tmp_path: Path) -> None:
    def claim(home: str) -> str:
        manifests = write_manifests(tmp_path / home, "train.py")
        assert (("StatefulSet", "") in manifests) != (home == "released")  # That run has its claim already.
        assert all(kind != "PersistentVolumeClaim" for kind, _ in manifests)
        return manifests["Pod", "-reader"]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]

    assert claim("a") == claim("a") != claim("b")
    (tmp_path / "released/My run").mkdir(parents=True)
    keys.make_keys(tmp_path / "released/My run/keys")
    (tmp_path / "released/My run/kubernetes.json").touch()
    assert claim("released") == "diloco-my-run"


def test_manifests_fit_the_schemas_and_restart_one_learner_alone(tmp_path: Path) -> None:
    import kubernetes_validate

    merging = ["--shards", 2, "--merge-device", "cuda", "--merge-threads", 6, "--run-as", 1000]
    merging += ["--request", "storage=1Ti", "--request", "syncer-memory=200Gi", "--save-s", 900, "--stop-s", 200]
    merging += ["--request", "rdma/shared-ib=2"]
    manifests = write_manifests(tmp_path, "--learners", 4, "--ranks", 8, *merging, "train.py")
    (syncer,) = manifests["Job", "-syncer"]["spec"]["template"]["spec"]["containers"]
    assert syncer["resources"] == {"requests": {"cpu": "12", "memory": "200Gi"}, "limits": {"nvidia.com/gpu": "2"}}
    (claim,) = manifests["StatefulSet", ""]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"] == {"storage": "1Ti"}
    assert manifests["Job", "-syncer"]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == 1100
    assert manifests["Job", "-learner-3"]["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == 210
    assert len(manifests) == 7 + 2 * 4
    own = manifests["StatefulSet", "-learners"]
    made = f"{own['spec']['volumeClaimTemplates'][0]['metadata']['name']}-{own['metadata']['name']}-3"
    for pod in (manifests["Job", "-learner-3"]["spec"]["template"], manifests["Pod", "-reader-3"]):
        assert pod["spec"]["volumes"][-1]["persistentVolumeClaim"] == {"claimName": made}
    assert own["spec"]["replicas"] == 4
    for one in manifests.values():
        kubernetes_validate.validate(one, "1.33", strict=True)
    manifests = write_manifests(tmp_path, "--learners", 4, "--ranks", 8, *merging, "--claim", "shared", "train.py")
    learners = manifests["Job", "-learners"]["spec"]
    assert (learners["completionMode"], learners["parallelism"], learners["backoffLimitPerIndex"]) == ("Indexed", 4, 3)
    (learner,) = learners["template"]["spec"]["containers"]
    limits = {"nvidia.com/gpu": "8", "rdma/shared-ib": "2"}
    assert learner["resources"] == {"requests": {"cpu": "16", "memory": "64Gi"}, "limits": limits}
    assert set(manifests["Secret", "-learners"]["stringData"]) == {"learner.secret", "syncer.public"}
    learners["backoffLimitPerPod"] = 1
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(manifests["Job", "-learners"], "1.33", strict=True)


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_pods_go_back_to_a_snapshot_although_an_earlier_one_still_trains(host, process, tmp_path: Path) -> None:
    words = ["--learners", 1, "--preset", "auto", "--claim", "shared", "--run-as", 1000, "--shards", 2]
    words += ["--http", "0.0.0.0:9400", "--http-public"]
    manifests = write_manifests(tmp_path, *words, "--snapshot-every-s", 0.2, RECOVERS)
    node, run = node_of(manifests, "::1", host, tmp_path), RunDirectory(tmp_path / "volume")
    start = partial(start_pod, process, node, tmp_path)
    syncer, earlier = start(manifests, "-syncer"), start(manifests, "-learners")
    until(lambda: len(run.taken()) >= 2, lambda: syncer.tail() + earlier.tail())
    port = manifests["Service", "-syncer"]["spec"]["ports"][-1]["port"]
    scrape = f"import http.client as h; c = h.HTTPConnection('127.0.0.2', {port}); c.request('GET', '/metrics')"
    assert 'shard="1"' in output_of(sys.executable, "-c", f"{scrape}; print(c.getresponse().read())", place=node)
    syncer.send_signal(signal.SIGTERM)
    assert syncer.wait() == 143, syncer.tail()

    good = run.taken()[0]
    manifests = write_manifests(tmp_path, *words, "--from-snapshot", good.name, RECOVERS)
    assert write_manifests(tmp_path, *words, "--from-snapshot", good.name, RECOVERS) == manifests
    syncer = start(manifests, "-syncer")
    syncer.wait_line("allow-list", stream="stdout")
    start(manifests, "-learners")
    training(run.path, "learner-0", incarnation=2)
    recovered = sorted(events(run.path, "recover"), key=lambda event: event["fragment"])
    assert [event["from_version"] for event in recovered] == read_index(good)["versions"]
    steps = unpack(good / "learner-0-part-0.safetensors")["account"]["steps"]
    assert torch.load(tmp_path / "seen/start-0-0")["step"] == steps


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
def test_the_pods_of_the_manifests_train_to_the_budget(host, process, tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("sync_every = 8\nnum_fragments = 4\n")
    manifests = write_manifests(tmp_path, "--learners", 2, "--config", tmp_path / "run.toml", SCRIPT, "a:9", tmp_path)
    start = partial(start_pod, process, node_of(manifests, "127.0.0.1", host, tmp_path), tmp_path, manifests)
    out = tmp_path / "volume"
    learner = start("-learner-0")
    learner.wait_line("waiting for the syncer")
    syncer = start("-syncer")
    evicted = training(out, "learner-0")
    learner.send_signal(signal.SIGTERM)
    assert learner.wait() == 143  # so Kubernetes replaces the pod
    assert gone(evicted["pid"], 0) and syncer.running
    saved = tmp_path / f"{evicted['incarnation']}.json"  # The script has written it into its working directory.
    assert (tmp_path / "own-learner-0/saved-by-pods/learner-0" / saved.name).read_text() == saved.read_text()
    saved.unlink()

    (tmp_path / "hurry").touch()
    assert start("-learner-0").wait() == 0
    assert saved.exists()
    syncer.wait_line("in case learner-1 should still start", stream="stdout")
    late = start("-learner-1")
    assert late.wait() == 0 and "the script is not started" in late.tail()
    syncer.send_signal(signal.SIGTERM)
    assert syncer.wait() == 0, syncer.tail()
    assert_delivered(out, events(out, "join")[-1])
    saved_model(out)


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_stop_completes_all_pods_and_a_later_error_does_not_count_against_a_job(host, process, tmp_path: Path) -> None:
    script, out = Path(shutil.copy(SCRIPT, tmp_path)), tmp_path / "volume"
    manifests = write_manifests(tmp_path, "--learners", 1, "--preset", "auto", script, "a:9", tmp_path)
    start = partial(start_pod, process, node_of(manifests, "127.0.0.1", host, tmp_path), tmp_path, manifests)
    syncer, learner = start("-syncer"), start("-learner-0")
    incarnation = training(out, "learner-0")
    assert (run_diloco("stop", out).returncode, syncer.wait(), learner.wait()) == (0, 0, 0), syncer.tail()
    assert_delivered(out, incarnation)

    script.write_text("raise OSError")
    syncer, learner = start("-syncer"), start("-learner-0")
    learner.wait_line("so this learner starts again in")
    learner.send_signal(signal.SIGTERM)
    ignored = {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [learner.wait()]}}
    assert ignored in manifests["Job", "-learner-0"]["spec"]["podFailurePolicy"]["rules"]


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_scripts")
def test_a_script_that_fails_starts_again_in_its_pod_until_it_keeps_failing(host, process, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(_IMPATIENT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    script, out = Path(shutil.copy(SCRIPT, tmp_path)), tmp_path / "volume"
    manifests = write_manifests(tmp_path, "--learners", 1, "--preset", "auto", script, "a:9", tmp_path)
    start = partial(start_pod, process, node_of(manifests, "127.0.0.1", host, tmp_path), tmp_path, manifests)
    start("-syncer")
    evicted = start("-learner-0")
    training(out, "learner-0")
    evicted.send_signal(signal.SIGTERM)
    assert evicted.wait() == 143
    learner = start("-learner-0")  # It knows from its start that the run has trained.
    os.kill(training(out, "learner-0", incarnation=2)["pid"], signal.SIGKILL)
    second = training(out, "learner-0", incarnation=3)
    assert learner.running

    script.write_text("raise OSError")
    os.kill(second["pid"], signal.SIGKILL)
    assert learner.wait(200) == ALWAYS_AGAIN
    assert sum("starts again in this pod" in line for line in learner.stderr_lines) == 3


_IMPATIENT = """
import sys, time
if "--in-pod" in " ".join(sys.orig_argv):  # A pod pauses for a minute after an early failure.
    time.sleep = lambda seconds, sleep=time.sleep: sleep(min(seconds, 0.5))
"""
_LOOP = """
import accelerate, time, torch
accelerator, net = accelerate.Accelerator(cpu=True), torch.nn.Linear(2, 2)
loader = torch.utils.data.DataLoader(torch.ones(80, 2), 4)
model, optimizer, loader = accelerator.prepare(net, torch.optim.Adam(net.parameters()), loader)
for batch in loader:
    accelerator.backward(model(batch).sum())
    optimizer.step(), time.sleep(0.03)
torch.save(net.state_dict(), "final.pt")
"""


@pytest.mark.netns
@pytest.mark.timeout(400)
def test_a_first_pod_that_comes_too_late_for_the_last_files_fails(host, process, tmp_path):
    (script := tmp_path / "loop.py").write_text(_LOOP)
    with_budget = partial(write_manifests, tmp_path, "--trainer", "--claim", "kept", "--max-tokens")
    manifests = with_budget(80, script)
    start = partial(start_pod, process, node_of(manifests, "127.0.0.1", host, tmp_path), tmp_path)
    syncer = start(manifests, "-syncer")
    assert start(manifests, "-learners", 1).wait(200) == 0
    late = start(manifests, "-learners")
    assert late.wait(100) == NEVER_AGAIN and "[files-not-kept]" in late.tail()
    syncer.send_signal(signal.SIGTERM)  # It would stay for further late pods.
    assert syncer.wait(100) == 0 and not (tmp_path / "final.pt").exists()

    start(manifests := with_budget(160, script), "-syncer")
    assert start(manifests, "-learners").wait(200) == 0 and (tmp_path / "final.pt").exists()
