"""Runs over several sites, made only of `diloco launch` and `diloco invite`."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
from pathlib import Path

import pytest
import torch
from launch import SUPPORT, run_diloco
from launched import SCRIPT, assert_delivered, events, logs, saved_model, seen_by, syncer_pids, training, until
from pods import mount_secret, read_manifests, start_pod, write_manifests
from slurm_cluster import Cluster

from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import read_index
from diloco._lab.testing import Process

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("warm_starts")]
RECOVERS = SUPPORT / "recovering_script.py"
PROXY = SUPPORT / "socks_proxy.py"
PRETRAIN = ("--preset", "auto")


def says(launcher: Process, text: str, start: int = 0) -> str:
    return launcher.wait_line(text, stream="stdout", start=start, timeout_s=100)


def succeeds(*words: object, **options: object) -> str:
    done = run_diloco(*words, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def merged_again(out: Path, *learners: str) -> None:
    before = len(events(out, "merge"))
    until(
        lambda: set(learners) <= {one["learner"] for e in events(out, "merge")[before:] for one in e["members"]},
        lambda: logs(out),
    )


def assert_one_model(*outs: Path) -> None:
    assert len({(out / "model.safetensors").read_bytes() for out in outs}) == 1
    assert "exact: the intervals partition every token" in succeeds("audit", *outs)


@pytest.mark.netns
def test_three_sites_end_with_one_model_after_a_cut_and_a_killed_launcher(host, link, program, process, tmp_path):
    """Oslo accepts no connection, and has no route to the first site except through its gateway's proxy."""
    hosts = {name: host(name) for name in ("first", "lyon", "gateway", "oslo")}
    cables = {name: link(hosts[name], hosts["first"], rate_mbit=10, delay_ms=20) for name in ("lyon", "gateway")}
    public, inside = cables["lyon"].address(hosts["first"]), link(hosts["oslo"], hosts["gateway"])
    hosts["gateway"].run("ip", "route", "add", public, "dev", cables["gateway"].device(hosts["gateway"]))
    hosts["oslo"].iptables("-A", "INPUT", "!", "-i", "lo", "-p", "tcp", "--syn", "-j", "DROP")
    proxy = says(program(inside.address(hosts["gateway"]), public, script=PROXY, place=hosts["gateway"]), ":")
    readme = (Path(__file__).parents[3] / "README.md").read_text().replace("HOST:PORT", f"{public}:0")
    readme = readme.replace("--trainer --listen", "--listen").replace("--out run1", "--preset auto --out run1")
    readme = readme.replace(" --trainer", "").replace("--out lyon", "--out here")  # The script has a loop of its own.
    listen, invite, join = re.findall(r"(?m)^diloco (launch --listen.*|invite.*|launch --join.*)$", readme)
    home, out = tmp_path / "first", tmp_path / "first/run1"

    def launch(site: str, command: str, *more: object) -> Process:
        (tmp_path / site).mkdir(exist_ok=True)
        words = shlex.split(command.replace("lyon", site), comments=True)[:-1]
        words += ["--learners", 1, "--ranks", 1, *more, SCRIPT, "127.0.0.1:9", home]
        return program(*words, module="diloco", place=hosts[site], cwd=tmp_path / site)

    def joins(site: str, *more: object) -> Process:
        succeeds(*shlex.split(invite.replace("lyon", site), comments=True), cwd=home)
        (tmp_path / site).mkdir()
        (tmp_path / site / f"{site}.invite").write_text((home / f"{site}.invite").read_text(), newline="\r\n")
        return launch(site, join, *more)

    first = launch("first", listen, "--max-tokens", "1e8")
    says(first, "lets another site join")
    lyon = joins("lyon")
    incarnations = {"first": training(out, "learner-0"), "lyon": training(out, "lyon.learner-0")}

    keys = tmp_path / "lyon/here/keys"
    as_lyon = ["--syncer", (out / "address").read_text().strip(), "--key-file", keys / "learner.secret"]
    for order in (["drain", "learner-0"], ["pause", "--id", "final"]):
        done = run_diloco("ctl", *as_lyon, "--syncer-key-file", keys / "syncer.public", *order, place=hosts["lyon"])
        assert "got that of an invited site" in done.stderr

    cables["lyon"].unplug()
    oslo = joins("oslo", "--proxy", proxy)
    incarnations["oslo"] = training(out, "oslo.learner-0")
    says(lyon, "The syncer does not answer")
    until(lambda: any(event["learner"] == "lyon.learner-0" for event in events(out, "leave")))
    cables["lyon"].plug()
    merged_again(out, "lyon.learner-0")
    assert [seen_by(out, incarnation)["site"] for incarnation in incarnations.values()] == list(incarnations)

    (slow_to_end,) = syncer_pids(out)
    os.kill(slow_to_end, signal.SIGSTOP)
    try:
        first.send_signal(signal.SIGKILL)
        first.wait()
        first = launch("first", listen, "--max-tokens", "1e8")
        says(first, "Waiting for the processes of an earlier launch")
    finally:
        os.kill(slow_to_end, signal.SIGCONT)
    incarnations["first"] = training(out, "learner-0", incarnation=2)
    merged_again(out, "lyon.learner-0", "oslo.learner-0")

    (home / "hurry").touch()
    for launcher in (lyon, oslo, first):
        assert launcher.wait(100) == 0, launcher.tail(80) + logs(out)
        says(launcher, "with 0 learner restarts")
    for incarnation in incarnations.values():
        assert_delivered(out, incarnation)
    saved_model(out)
    assert_one_model(out, tmp_path / "lyon/here", tmp_path / "oslo/here")
    alone = run_diloco("audit", out)
    assert alone.returncode == 1 and "add the --out of every site" in alone.stdout
    late = launch("oslo", join, "--proxy", proxy, "--stop-s", 1)
    assert late.wait() == 1 and "the run is over" in late.tail() and "SOCKS proxy" in late.tail()


def test_a_site_stops_returns_follows_a_snapshot_and_is_revoked(program, tmp_path: Path) -> None:
    out, here = tmp_path / "run", tmp_path / "here"

    def launch(*words: object) -> Process:
        return program("launch", *words, RECOVERS, module="diloco", cwd=tmp_path)

    listen = ["--listen", "127.0.0.1:0", "--learners", 0, *PRETRAIN, "--setting", "run_id=mine", "--out", out]
    first = launch(*listen, "--shards", 2, "--snapshot-every-s", 2, "--keep-snapshots", 99)
    says(first, "lets another site join")
    succeeds("keygen", "own", cwd=tmp_path)
    advice = succeeds("invite", out, "lyon", "--public-key", "own.public", cwd=tmp_path)
    join = [*re.findall(r"`diloco launch (.*) SCRIPT`", advice)[0].split(), "--learners", 1, "--max-restarts", 0]
    lyon = launch(*join, "--out", here)
    training(out, "lyon.learner-0")
    good = until(RunDirectory(out).taken)[0]
    twin = launch(*join, "--stop-s", 1)
    assert twin.wait() == 1 and "lyon.learner-0 trains on" in twin.tail()
    lyon.send_signal(signal.SIGINT)
    assert lyon.wait() == 130 and (here / "model.safetensors").exists(), lyon.tail()
    stopped_at = torch.load(tmp_path / "seen/end-0-0")["loop"]

    lyon = launch(*join, "--out", here)
    training(out, "lyon.learner-0", incarnation=2)
    assert torch.load(tmp_path / "seen/start-0-0")["loop"] == stopped_at > 0
    first.send_signal(signal.SIGINT)
    assert first.wait() == 130, first.tail()
    first = launch(*listen, "--shards", 2, "--from-snapshot", good)
    training(out, "lyon.learner-0", incarnation=3)
    says(lyon, "has gone back to earlier weights")
    recovered = sorted(events(out, "recover"), key=lambda event: event["fragment"])
    assert [event["from_version"] for event in recovered] == read_index(good)["versions"]
    assert torch.load(tmp_path / "seen/start-0-0")["loop"] < stopped_at

    by_hand = {"DILOCO_SYNCER": (out / "address").read_text(), "DILOCO_KEY_FILE": str(tmp_path / "own.secret")}
    by_hand |= {"DILOCO_SYNCER_KEY_FILE": str(out / "keys/syncer.public"), "DILOCO_RUN_ID": "mine", "WORLD_SIZE": "1"}
    program(script=RECOVERS, env=by_hand | {"DILOCO_LEARNER_ID": "lyon.learner-7"}, cwd=tmp_path)
    says(first, "'lyon.learner-7' is kept out")
    program(script=RECOVERS, env=by_hand | {"DILOCO_LEARNER_ID": "learner-0"}).wait_line("is for 'lyon.learner-*'")
    assert {event["learner"] for event in events(out, "join")} == {"lyon.learner-0"}

    succeeds("invite", "--revoke", out, "lyon")
    assert lyon.wait(100) == 1 and "its invitation was revoked" in lyon.tail() and first.running
    assert ".public file added" not in lyon.tail()


def test_an_invitation_to_another_run_is_refused_and_a_late_site_gets_the_model(program, tmp_path: Path) -> None:
    def launch(*words: object) -> Process:
        return program("launch", "--learners", 1, *words, SCRIPT, "a:9", tmp_path, module="diloco", cwd=tmp_path)

    def invites(run: str, address: str, site: str) -> Process:
        first = launch("--listen", address, *PRETRAIN, "--max-tokens", "2e7", "--out", run)
        says(first, "lets another site join")
        succeeds("invite", run, site, cwd=tmp_path)
        return first

    earlier = invites("earlier", "127.0.0.1:0", "oslo")
    earlier.send_signal(signal.SIGTERM)
    earlier.wait()
    first = invites("run", (tmp_path / "earlier/address").read_text(), "lyon")
    foreign = launch("--join", "oslo.invite", "--out", "here")
    assert foreign.wait() == 1 and "serves another run" in foreign.tail()

    killed = launch("--join", "lyon.invite", "--max-restarts", 0, "--out", "here")
    os.kill(training(tmp_path / "run", "lyon.learner-0")["pid"], signal.SIGKILL)
    assert killed.wait() == 1 and "lyon.learner-0 did not finish" in killed.tail(80)
    (tmp_path / "hurry").touch()
    says(first, "so that lyon can fetch the model")
    late = launch("--join", "lyon.invite", "--out", "here")
    assert late.wait() == 0 and says(late, "the script is not started")
    first.send_signal(signal.SIGINT)
    assert first.wait() == 0
    assert_one_model(tmp_path / "run", tmp_path / "here")


WAITS_FOR_A_FILE = """
import os, pathlib, time, torch, diloco

site = "there" if os.environ["DILOCO_LEARNER_ID"].startswith("lyon") else "here"
model = torch.nn.Linear(8, 8)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
pathlib.Path(f"joined-{site}").touch()
while not os.path.exists({"here": "joined-there", "there": "run/model.safetensors"}[site]):
    time.sleep(0.05)
for _ in optimizer.steps(20):
    model(torch.randn(8)).sum().backward()
    optimizer.step()
"""


def test_a_site_without_a_step_delays_neither_the_model_nor_the_end(program, tmp_path: Path) -> None:
    """Its script stands for a long download, and goes on only when the first site has written the model."""

    def launch(*words: object) -> Process:
        return program("launch", "--learners", 1, "--stop-s", 600, *words, "train.py", module="diloco", cwd=tmp_path)

    (tmp_path / "train.py").write_text(WAITS_FOR_A_FILE)
    first = launch("--listen", "127.0.0.1:0", "--out", "run")
    says(first, "lets another site join")
    succeeds("invite", "run", "lyon", cwd=tmp_path)
    late = launch("--join", "lyon.invite", "--out", "there")
    until((tmp_path / "run/model.safetensors").exists, first.tail)
    written = (tmp_path / "run/model.safetensors").stat().st_mtime_ns
    assert (late.wait(100), first.wait(100)) == (0, 0), late.tail() + first.tail()
    assert (tmp_path / "run/model.safetensors").stat().st_mtime_ns == written
    assert {one["learner"] for e in events(tmp_path / "run", "merge") for one in e["members"]} == {"learner-0"}
    assert_one_model(tmp_path / "run", tmp_path / "there")


@pytest.mark.netns
def test_slurm_gives_a_learner_two_nodes_and_each_shard_one(host, process, program, cleanup, tmp_path_factory) -> None:
    home = tmp_path_factory.mktemp("slurm")
    cluster, out, here = Cluster(home, host("cluster"), process), home / "run", home / "here"
    cleanup.callback(cluster.close)
    there = {"env": cluster.env, "place": cluster.host, "cwd": home}
    slurm = ["launch", "--slurm", "--sbatch", "-c 1"]  # so that both jobs fit on the two nodes
    listen = [*slurm, "--learners", 0, *PRETRAIN, "--max-tokens", 700, "--out", out]
    assert "let the cluster --join" in run_diloco(*listen, "--listen", "10.99.0.1:7000", RECOVERS, **there).stderr
    succeeds(*listen, "--listen", "n2:7000,n1:7001", "--shards", 2, "--shard-nodes", RECOVERS, **there)
    succeeds("invite", out, "lyon", cwd=home)
    proxy = says(program("127.0.0.1", "127.0.0.1", "n1", "n2", script=PROXY, place=cluster.host), ":")
    succeeds(
        *slurm,
        "--join",
        "lyon.invite",
        "--proxy",
        proxy,
        "--learners",
        1,
        "--nodes",
        2,
        "--out",
        here,
        RECOVERS,
        "fsdp",
        **there,
    )
    incarnation = training(out, "lyon.learner-0")
    steps = cluster.ask("squeue", "-h", "-s", "-o", "%j %N").splitlines()
    os.kill(incarnation["pid"], signal.SIGKILL)
    assert {"syncer n2", "lyon.learner-0 n[1-2]"} <= set(steps)
    training(out, "lyon.learner-0", incarnation=2)
    until(lambda: not cluster.ask("squeue", "-h"), lambda: logs(out) + logs(here))
    assert cluster.ask("squeue", "-h", "-t", "all", "-o", "%T").split() == ["COMPLETED"] * 2, logs(out) + logs(here)
    assert len(events(out, "stop")) == 2 and (home / "seen/end-0-1").exists()
    assert_one_model(out, here)

    stopped_at = torch.load(home / "seen/end-0-0")["loop"]
    take_over = ["--take-over", "--listen", "n1:7002", "--learners", 1, "--max-tokens", 800, "--out", here]
    succeeds(*slurm, *take_over, RECOVERS, **there)
    until(lambda: not cluster.ask("squeue", "-h"), lambda: logs(here))
    assert json.loads((here / "result.json").read_text())["status"] == 0, logs(here)
    assert torch.load(home / "seen/start-0-0")["loop"] == stopped_at < torch.load(home / "seen/end-0-0")["loop"]


@pytest.mark.netns
def test_pods_of_two_clusters_give_a_learner_two_nodes_and_each_shard_one(host, process, tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    words = ["--listen", "127.0.0.2:29410,127.0.0.3:29411", "--shards", 2, "--shard-nodes", "--learners", 0, *PRETRAIN]
    first = write_manifests(a, *words, "--max-tokens", 300, "--claim", "shared", "--run-as", 1000, RECOVERS)
    assert "kubectl apply" in succeeds("invite", a / "My run", "lyon", cwd=tmp_path)
    lyon = write_manifests(
        b, "--join", tmp_path / "lyon.invite", "--learners", 1, "--nodes", 2, "--claim", "x", RECOVERS
    )
    job = lyon["Job", "-learner-0"]
    names = [first["Service", name]["metadata"]["name"] for name in ("-syncer", "-syncer-1")]
    names += [f"{job['metadata']['name']}-{index}.{job['spec']['template']['spec']['subdomain']}" for index in (0, 1)]
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost {' '.join(names)}\n")
    node = host("node", hostname="localhost", hosts_file=tmp_path / "hosts")
    pods = [start_pod(process, node, a, first, name) for name in ("-syncer", "-syncer-1")]
    pods += [start_pod(process, node, b, lyon, "-learner-0", index) for index in (0, 1)]
    says(pods[0], "allow-list")

    (secret,) = (one for one in json.loads((a / "My run/kubernetes.json").read_text())["items"] if "stringData" in one)
    for mounted in a.glob(".pod*/mounted"):
        mount_secret(secret, mounted, 0o440)
    until(lambda: events(a / "volume", "join"), lambda: "\n".join(pod.tail() for pod in pods))
    pods.append(start_pod(process, node, b, lyon, "-launcher"))
    for pod in reversed(pods):
        assert pod.wait(100) == 0, pod.tail(80)
    assert (b / "seen/end-0-1").exists()
    assert_one_model(a / "volume", b / "volume")

    take_over = ["--take-over", "--listen", "127.0.0.2:29410", "--learners", 1, "--claim", "x", "--max-tokens", 400]
    succeeds("launch", "--kubernetes", "image:1", "--out", b / "My run", *take_over, RECOVERS, place=node)
    stopped_at, lyon = torch.load(b / "seen/end-0-0")["loop"], read_manifests(b / "My run")
    assert lyon["Job", "-learners"]["metadata"]["name"] == job["metadata"]["name"].replace("learner-0", "learners")
    with (tmp_path / "hosts").open("a") as file:
        file.write(f"127.0.0.1 {lyon['Service', '-syncer']['metadata']['name']}\n")
    for pod in [start_pod(process, node, b, lyon, name) for name in ("-syncer", "-learners")]:
        assert pod.wait(100) == 0, pod.tail(80)
    assert torch.load(b / "seen/start-0-0")["loop"] == stopped_at < torch.load(b / "seen/end-0-0")["loop"]


def test_stop_ends_all_sites_with_one_model_and_the_same_commands_continue(program, tmp_path: Path) -> None:
    out, here = tmp_path / "run", tmp_path / "here"

    def launch(*words: object) -> Process:
        return program("launch", "--learners", 1, *words, SCRIPT, "a:9", tmp_path, module="diloco", cwd=tmp_path)

    listen = ["--listen", "127.0.0.1:0", *PRETRAIN, "--shards", 2, "--max-tokens", "2e7", "--out", out]
    join = ["--join", "lyon.invite", "--out", here]
    says(first := launch(*listen), "lets another site join")
    for site in ("lyon", "oslo"):
        succeeds("invite", out, site, cwd=tmp_path)
    lyon = launch(*join)
    incarnations = [training(out, name) for name in ("learner-0", "lyon.learner-0")]
    succeeds("ctl", out, "pause")
    assert "would lose the work since the pause" in run_diloco("stop", out).stderr
    succeeds("ctl", out, "resume")
    assert succeeds("stop", out).endswith("have not confirmed that they got it: oslo.\n")
    assert (first.wait(), lyon.wait()) == (0, 0), first.tail() + lyon.tail()
    for incarnation in incarnations:
        assert_delivered(out, incarnation)
    assert_one_model(out, here)
    assert "no launch is running" in run_diloco("stop", out).stderr

    first, lyon = launch(*listen), launch(*join)
    training(out, "lyon.learner-0", incarnation=2)
    succeeds("stop", here)
    assert lyon.wait() == 0 and first.running
    (tmp_path / "hurry").touch()
    assert first.wait() == 0 and "lyon, oslo. Copy " in says(first, "[site-without-model]")

    succeeds("invite", "--revoke", out, "oslo")
    first, lyon = launch(*listen), launch(*join)  # as that message advises
    assert (first.wait(), lyon.wait()) == (0, 0) and "site-without-model" not in first.tail(200)
    assert_one_model(out, here)


def test_the_advice_after_ctrl_c_at_the_first_site_ends_the_other_site_too(program, tmp_path):
    out, here = tmp_path / "run", tmp_path / "here"

    def launch(*words):
        return program("launch", "--learners", 1, *words, SCRIPT, "a:9", tmp_path, module="diloco", cwd=tmp_path)

    listen = ["--listen", "127.0.0.1:0", *PRETRAIN, "--max-tokens", "2e7", "--out", out]
    says(first := launch(*listen), "lets another site join")
    succeeds("invite", out, "lyon", cwd=tmp_path)
    lyon = launch("--join", "lyon.invite", "--out", here)
    merged_again(out, "learner-0", "lyon.learner-0")
    first.send_signal(signal.SIGINT)
    assert first.wait() == 130 and "diloco stop ends the run at every site" in says(first, "[site-without-model]")

    says(first := launch(*listen), "The syncer is at")
    succeeds("stop", out)
    assert (first.wait(), lyon.wait()) == (0, 0), first.tail() + lyon.tail()
    assert_one_model(out, here)
