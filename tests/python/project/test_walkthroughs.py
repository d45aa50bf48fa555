"""The commands of the tutorial and the walkthroughs work as their pages say."""

import re
import signal
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch
from launched import events, merged_to
from pods import node_of, read_manifests, start_pod
from safetensors.torch import load_file
from slurm_cluster import Cluster
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, GPT2LMHeadModel
from walkthrough import DOCS, TUTORIAL, Walk, blocks

from diloco._lab.testing import connect

pytestmark = [pytest.mark.timeout(900), pytest.mark.frameworks, pytest.mark.usefixtures("warm_starts")]
BASE, GUIDES = "distilbert/distilgpt2", DOCS / "guides"
LOOP = GUIDES / "training.md"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """It has the guides' files, and under the name of its model a narrow one with the same vocabulary."""
    tokenizer = AutoTokenizer.from_pretrained(BASE)
    monkeypatch.chdir(tmp_path)
    tokenizer.save_pretrained(BASE)
    GPT2LMHeadModel(GPT2Config(n_embd=32, n_layer=1, n_head=2, n_positions=32)).save_pretrained(BASE)
    Path("train.py").write_text(blocks(LOOP, "python")[0])
    Path("text.txt").write_text((text := " ".join(topics.values()))[:100_000])
    Path("more.txt").write_text(text[-50_000:])
    return tmp_path


def incarnations(out, learner):
    return list({join["pid"]: join for join in events(out, "join") if join["learner"] == learner}.values())


def merged(walk, out, learner, incarnation=1):
    """Waits until that process of the learner has been merged, and returns its pid."""
    join = walk.until(lambda: incarnations(out, learner)[incarnation - 1 :])[0]
    walk.until(lambda: len(merged_to(out, join["incarnation"])) > 3)
    return join["pid"]


def assert_trained(*folders):
    first, *others = (AutoModelForCausalLM.from_pretrained(folder).state_dict() for folder in folders)
    base = AutoModelForCausalLM.from_pretrained(BASE).state_dict()
    assert first["lm_head.weight"].equal(base["lm_head.weight"]) and not all(
        map(torch.equal, first.values(), base.values())
    )
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)


def test_the_tutorial_survives_a_kill_and_ends_with_a_better_model(tmp_path, sized):
    """It is rehearsed on one machine, as the page describes."""
    make_data, ask = blocks(TUTORIAL, "python")
    (tmp_path / "make_data.py").write_text(make_data.replace("40_000", str(sized("samples", 4000, 40_000))))
    (tmp_path / "ask.py").write_text(ask)
    (tmp_path / "sft.yaml").write_text(*blocks(TUTORIAL, "yaml"))
    out = tmp_path / "run1"
    with Walk(TUTORIAL, tmp_path) as walk:

        def launch():
            command = walk.take("diloco launch").replace("paris.example.org:29410", "127.0.0.1:0")
            return walk.start(command.replace("launch", "launch --learners 1"))

        walk.run(walk.take("python make_data.py"))
        first = launch()
        merged(walk, out, "learner-0")
        walk.run(walk.take("diloco invite"))
        second = launch()
        victim = merged(walk, out, "lyon.learner-0")
        assert re.search(rf"lyon.learner-0.*\b{victim}\b", walk.run(walk.take("diloco status")))
        walk.run(f"sh -c '{walk.take('kill').replace('PID', str(victim))}'")
        merged(walk, out, "lyon.learner-0", incarnation=2)
        walk.until(
            lambda: max(merged_to(out, incarnations(out, "learner-0")[0]["incarnation"]).values()) > 3000
        )  # 50 steps
        walk.run(walk.take("diloco stop"))
        walk.ends(first), walk.ends(second)
        assert re.search(r"What follows 51234\? After \d+ comes \d+", walk.run(walk.take("python ask.py")))
    paris, lyon = (load_file(tmp_path / site / "model/adapter_model.safetensors") for site in ("run1", "lyon"))
    torch.testing.assert_close(lyon, paris, rtol=0, atol=0)


def test_the_guides_loop_ends_with_a_better_model(tmp_path, sized):
    (tmp_path / "train.py").write_text(blocks(LOOP, "python")[0])
    out = tmp_path / "run1"
    with Walk(LOOP, tmp_path) as walk:
        walk.run(walk.take("python -c"))
        walk.run(f"{walk.take('diloco launch')} --steps {sized('steps', 47, 500)}")
    assert_trained(out / "model")
    text = " ".join((tmp_path / "text.txt").read_text().split()[:300])
    held_out = AutoTokenizer.from_pretrained(BASE)(text, return_tensors="pt").input_ids[0, :256].view(8, 32)
    before, after = (
        AutoModelForCausalLM.from_pretrained(one)(held_out, labels=held_out).loss for one in (BASE, out / "model")
    )
    assert after < before


def test_a_launch_stops_with_its_model(home):
    with Walk(GUIDES / "operate.md", home) as walk:
        launch = walk.start(walk.take("diloco launch"))
        merged(walk, home / "run1", "learner-0")
        assert "learner-0" in walk.run(walk.take("diloco status"))
        walk.run(walk.take("diloco export"))
        walk.run(walk.take("diloco stop"))
        walk.ends(launch)
    assert_trained("today"), assert_trained("run1/model")


@pytest.mark.netns
def test_two_hosts_train_together_and_the_revoked_one_takes_over_when_the_first_is_lost(home, host, cleanup):
    (names := home / "hosts").touch()
    paris, lyon = (host(name, hosts_file=names) for name in ("paris", "lyon"))
    link = cleanup.enter_context(connect(paris, lyon))
    names.write_text(
        f"127.0.0.1 localhost\n{link.address(paris)} paris.example.org\n{link.address(lyon)} lyon.example.org\n"
    )
    for place, port in ((paris, "29410"), (lyon, "29411")):
        place.iptables(
            "-A", "INPUT", "-i", link.device(place), "-p", "tcp", "--syn", "!", "--dport", port, "-j", "DROP"
        )

    with Walk(GUIDES / "sites.md", home, "Connect two sites", place=paris) as walk:
        first = walk.start(listen := walk.take("diloco launch --listen"))
        first.wait_line("lets another site join", stream="stdout")
        walk.run(walk.take("diloco invite"))
        second = walk.start(join := walk.take("diloco launch --join"), place=lyon)
        merged(walk, home / "run1", "learner-0"), merged(walk, home / "run1", "lyon.learner-0")
        assert "lyon.learner-0" in walk.run(walk.take("diloco status"))
        walk.run(walk.take("diloco stop"))
        walk.ends(first), walk.ends(second)
        assert_trained("run1/model", "lyon/model")

        first, second = walk.start(listen), walk.start(join, place=lyon)
        merged(walk, home / "run1", "lyon.learner-0", incarnation=2)
        walk.run(walk.take("diloco invite run1 lyon --revoke"))
        assert "[key-not-admitted]" in walk.ends(second, 1)
        first.send_signal(signal.SIGINT)
        walk.ends(first, 130)

    with Walk(GUIDES / "recovery.md", home, place=lyon) as walk:
        first = walk.start(walk.take("diloco launch --take-over"))
        first.wait_line("lets another site join", stream="stdout")
        walk.run(walk.take("diloco invite"))
        second = walk.start(walk.take("diloco launch --join"), place=paris)
        merged(walk, home / "lyon", "paris.learner-0")
        walk.run("diloco stop lyon")
        walk.ends(first), walk.ends(second)
    assert_trained("run1/model", "lyon/model")
    assert list(home.glob("run1/abandoned-*/state")) and list(home.glob("lyon/abandoned-*/keys"))


def test_a_run_goes_back_to_a_snapshot_with_a_lower_rate(home):
    out, example = home / "run1", "0001-at-2048-tokens"
    with Walk(GUIDES / "stages.md", home, "Go back after a divergence") as walk:
        launch = walk.start(walk.take("diloco launch").replace("every-s 20", "every-s 2"))
        walk.until(lambda: len(list(out.glob("snapshots/0*/learner-0-*"))) >= 6)
        walk.run(walk.take("diloco stop"))
        walk.ends(launch)
        chosen = walk.run(walk.take("ls")).split()[-2]
        assert chosen in (out / "report.html").read_text()
        walk.run(walk.take("diloco export").replace(example, chosen))
        launch = walk.start(walk.take("diloco launch --from-snapshot").replace(example, chosen))
        walk.until(lambda: "learning rate from 0.2 to 0.0005" in walk.said())
        walk.run("diloco stop run1")
        walk.ends(launch)
    earlier, now, abandoned = (load_file(f"{one}/model.safetensors") for one in ("earlier", "run1", "run1/abandoned-1"))
    assert sum(now[name].dist(earlier[name]) for name in now) < sum(now[name].dist(abandoned[name]) for name in now)


def test_a_finished_run_trains_a_further_stage(home):
    with Walk(GUIDES / "stages.md", home, "Train a further stage") as walk:
        walk.run(walk.take("diloco launch"))
        first = Path("run1/model/model.safetensors").read_bytes()
        said = walk.run(walk.take("diloco launch"))
    assert "[script-changed]" in said
    joins = {join["incarnation"] for join in events(home / "run1", "join")}
    assert 115 * 64 <= sum(merged_to(home / "run1", one).get(0, 0) for one in joins) <= 140 * 64  # 120 steps in all
    assert_trained("run1/earlier-1")
    assert Path("run1/earlier-1/model.safetensors").read_bytes() == first
    assert Path("run1/model/model.safetensors").read_bytes() != first


@pytest.mark.netns
@pytest.mark.usefixtures("warm_scripts")
def test_a_slurm_job_leaves_the_folder_at_its_time_limit_and_the_next_continues(
    home, host, process, cleanup, tmp_path_factory
):
    cluster, out = Cluster(tmp_path_factory.mktemp("slurm"), host("cluster"), process), home / "run1"
    cleanup.callback(cluster.close)
    with Walk(GUIDES / "clusters.md", home, "Slurm", place=cluster.host, env=cluster.env) as walk:
        (job,) = re.findall(r"Slurm job (\d+)", walk.run(submit := walk.take("diloco launch --slurm")))
        merged(walk, out, "learner-0"), merged(walk, out, "learner-1")
        assert "learner-1" in walk.run(walk.take("diloco status"))
        assert "[short-job]" not in walk.run(submit) and "[short-job]" in walk.run(submit.replace("8:00:00", "3"))
        cluster.ask("scontrol", "update", f"jobid={job}", "timelimit=3")
        merged(walk, out, "learner-0", incarnation=2)
        assert "ExitCode=143:0" in cluster.ask("scontrol", "show", "job", job)
        assert_trained("run1/model")
        walk.run(walk.take("scancel"))
        walk.run(walk.take("diloco stop"))
        walk.until(lambda: not cluster.ask("squeue", "-h"))
    assert len(incarnations(out, "learner-0")) == 2


@pytest.mark.netns
def test_pods_without_a_volume_leave_the_folder_on_the_syncers(home, host, process):
    """Processes stand in for the pods. test_launch_api_server.py gives the page's other commands of kubectl."""
    with Walk(GUIDES / "clusters.md", home, "Kubernetes", only="diloco ") as walk:
        walk.run(walk.take("diloco launch").replace("/app/", ""))
        manifests = read_manifests(home / "run1")
        node = node_of(manifests, "127.0.0.1", host, home)
        jobs = [("-syncer", 0), ("-learner-0", 0), ("-learner-1", 0)]
        pods = [start_pod(process, node, home, manifests, *job) for job in jobs]
        merged(walk, home / "volume", "learner-0"), merged(walk, home / "volume", "learner-1")
        for _ in ("status", "stop"):
            command = walk.take("kubectl exec job/$RUN-syncer").partition(" -- ")[2]
            walk.run(command.replace("/diloco/run", "volume"), place=node)
        assert [pod.wait() for pod in pods] == [0, 0, 0]
    assert_trained("volume/model")
