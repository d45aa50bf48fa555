"""Sites that host shards, with real processes. test_launch_scenarios.py has the launcher's decisions under faults."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from launch import output_of, run_diloco
from launched import SCRIPT, events, logs, syncer_pids, training, until
from safetensors.torch import load_file

import diloco
from diloco import audit
from diloco._base.light import light
from diloco._C_light import Assignment
from diloco._launcher.core.view import lacking
from diloco._launcher.hosting import spare_folders
from diloco._launcher.hosting.assigned_shard import LEASE_S
from diloco._launcher.hosting.moving import marked
from diloco._launcher.options import LaunchOptions

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("warm_starts")]


def succeeds(*words):
    done = run_diloco(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Sites:
    """A first site with three shards, and the sites that join it. Each has one learner and a directory of its name."""

    def __init__(self, program, folder):
        self._program, self.folder, self.out, self.launchers = program, folder, folder / "first", {}
        self.script = SCRIPT

    def launch(self, site, *more):
        role = ["--shards", 3, "--preset", "auto", "--setting", "num_fragments=4", "--max-tokens", "1e8"]
        role = role if site == "first" else ["--join", self.folder / f"{site}.invite"]
        self.launch_with(site, *role, *more)

    def launch_with(self, site, *words):
        words = [*words, "--listen", "127.0.0.1:0", "--learners", 1, "--out", self.folder / site]
        self.launchers[site] = self._program("launch", *words, self.script, "127.0.0.1:9", self.folder, module="diloco")

    def begin(self, *hosts, options=()):
        self.launch("first", *options)
        until((self.out / "address").exists, self.story)
        for site in hosts:
            self.invite(site, "--may-host")
            self.launch(site)

    def invite(self, site, *more):
        succeeds("invite", self.out, site, "--file", self.folder / f"{site}.invite", *more)

    def story(self):
        return "\n".join(
            f"==> {site}\n{one.tail(60)}\n{logs(self.folder / site)}" for site, one in self.launchers.items()
        )

    def status(self):
        launch = json.loads((self.out / "launch.json").read_text())
        return diloco.status(launch["syncer"], key_file=launch["key_file"], syncer_key_file=launch["syncer_key_file"])

    def hosts(self):
        """Returns the sites that have a lease, by shard, or None unless all shards answer."""
        with suppress(OSError, ValueError):
            shards = self.status()["shards"]
            hosted = [one["hosted"] for one in shards if one.get("hosted", {}).get("permit_s")]
            if not any(one["error"] for one in shards) and len(hosted) == len(self.marks()):
                return {one.shard: one.site for one in (light.assignment_named(one["term"]) for one in hosted)}

    def marks(self):
        return list(self.out.glob("state/*/hosted.json"))

    def await_hosts(self, *sites, timeout_s=100):
        """Waits until these sites have a shard each, and every shard has merged all connected learners again."""
        until(
            lambda: (hosts := self.hosts()) is not None and sorted(hosts.values()) == sorted(sites),
            self.story,
            timeout_s,
        )
        before = self.versions()
        until(lambda: all(now > then + 2 for now, then in zip(self.versions(), before, strict=True)), self.story)

    def versions(self):
        return [one["version"][1] for one in self.status()["fragments"]]

    def await_end(self, *sites, status=0):
        for site in sites:
            assert self.launchers[site].wait(150) == status, self.story()

    def finish(self, *sites):
        (self.folder / "hurry").touch()
        self.await_end(*sites)
        assert len({(self.folder / site / "model.safetensors").read_bytes() for site in sites}) == 1
        assert not self.marks()

    def audited(self):
        report = audit.audit_files([self.folder / site for site in self.launchers])
        assert report["errors"] == []
        return report

    def kill(self, *sites, number=signal.SIGKILL):
        """Signals the launchers and the shards of these sites. A learner ends with its launcher."""
        pids = [pid for site in sites for pid in (*syncer_pids(self.folder / site), self.launchers[site].pid)]
        for pid in pids:
            os.kill(pid, number)
        return pids


@pytest.fixture
def sites(program, tmp_path: Path):
    return Sites(program, tmp_path)


def test_sites_host_shards_and_hand_them_back_without_a_restart_or_a_lost_token(sites, tmp_path):
    sites.begin("lyon")
    sites.invite("oslo")
    sites.launch("oslo")
    sites.launchers["oslo"].wait_line("[may-not-host]", stream="stdout", timeout_s=100)
    sites.await_hosts("lyon")
    succeeds("invite", "--may-host", sites.out, "oslo")
    sites.await_hosts("lyon", "oslo")

    assert "site=lyon" in succeeds("status", sites.out)
    succeeds("snapshot", sites.out, tmp_path / "snapshot")
    succeeds("export", tmp_path / "oslo", tmp_path / "meanwhile.safetensors")
    succeeds("ctl", sites.out, "set", "max_norm_ratio=500")
    assert "got that of an invited site" in run_diloco("ctl", tmp_path / "lyon", "pause").stderr
    assert not list(tmp_path.glob("lyon/keys/*operator*")) and not list(tmp_path.glob("lyon/keys/syncer.secret"))
    page = re.search(r"http://[\d.:]+/", "\n".join(sites.launchers["first"].stdout_lines))[0]

    def shards_on_the_page():
        with urllib.request.urlopen(f"{page}view.json") as reply:
            return json.load(reply)["shards_answering"]

    until(lambda: shards_on_the_page() == 3, sites.story)

    succeeds("stop", tmp_path / "lyon")
    sites.await_end("lyon")
    assert not (tmp_path / "lyon/hosted").exists()
    sites.await_hosts("oslo")
    sites.finish("first", "oslo")
    assert {one["from"] for one in events(sites.out, "recover")} == {"storage"}
    assert len({one["incarnation"] for one in events(sites.out, "join")}) == 3
    report = sites.audited()
    assert report["notes"] == [] and report["ledger"]["merged"] == report["ledger"]["processed"]


def test_a_host_that_freezes_loses_its_shard_and_merges_nothing_when_it_wakes(sites, tmp_path):
    sites.begin("lyon", "oslo")
    sites.await_hosts("lyon", "oslo")
    succeeds("ctl", sites.out, "set", "max_norm_ratio=500")
    (log,) = tmp_path.glob("lyon/hosted/*/*/events.jsonl")
    with log.open() as of_lyon:
        frozen = sites.kill("lyon", number=signal.SIGSTOP)
        try:
            sites.await_hosts("oslo", timeout_s=2 * LEASE_S + 60)
            of_lyon.read()
        finally:
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)
        until(lambda: not syncer_pids(tmp_path / "lyon") and not (tmp_path / "lyon/hosted").exists(), sites.story)
        assert '"merge"' not in of_lyon.read() and '"published"' not in of_lyon.read()
    assert "[shard-taken-back]" in sites.launchers["first"].tail(200)
    sites.finish("first", "lyon", "oslo")
    ordered = [json.loads(one.read_text())["manifest"]["ordered"] for one in sites.out.glob("state/*/manifest.json")]
    assert ordered == [{"max_norm_ratio": "500"}] * 3
    assert len({one["incarnation"] for one in events(sites.out, "join")}) == 3
    report = sites.audited()
    assert report["ledger"]["merged"] == report["ledger"]["processed"]


def test_a_run_whose_sites_are_all_killed_continues_from_the_hosts_weights(sites, tmp_path):
    sites.begin("lyon")
    sites.await_hosts("lyon")
    until(lambda: min(sites.versions()) > 60, sites.story)
    reached = sites.versions()
    sites.kill("first", "lyon")
    sites.await_end("first", "lyon", status=-signal.SIGKILL)
    refused = run_diloco("export", sites.out, tmp_path / "mixed.safetensors")
    assert refused.returncode and "hosted.json" in refused.stderr and not (tmp_path / "mixed.safetensors").exists()
    earlier = len(events(sites.out, "recover"))
    sites.launch("first")
    sites.launch("lyon")
    training(sites.out, "learner-0", incarnation=2)
    continued = {one["fragment"]: one["from_version"][1] for one in events(sites.out, "recover")}
    assert len(events(sites.out, "recover")) > earlier and all(continued[p] >= n - 3 for p, n in enumerate(reached))
    sites.await_hosts("lyon")
    sites.finish("first", "lyon")
    sites.audited()


def test_a_revoked_host_loses_its_shard_and_a_host_can_take_the_run_over(sites, tmp_path):
    sites.begin("lyon", "oslo")
    sites.await_hosts("lyon", "oslo")
    succeeds("invite", "--revoke", sites.out, "oslo")
    sites.await_hosts("lyon", timeout_s=2 * LEASE_S + 60)
    sites.await_end("oslo", status=1)
    assert "storage" not in {one["from"] for one in events(sites.out, "recover") if "merged_to" in one}
    sites.kill("first")
    sites.out = tmp_path / "lyon"
    sites.launch_with("lyon", "--take-over", "--stop-s", 5)
    training(sites.out, "lyon.learner-0")
    sites.finish("lyon")
    assert not (sites.out / "hosted").exists()


def test_a_run_with_hosts_goes_back_to_a_snapshot(sites, tmp_path):
    sites.begin("lyon")
    sites.await_hosts("lyon")
    succeeds("snapshot", sites.out, tmp_path / "snapshot")
    versions = json.loads((tmp_path / "snapshot/snapshot.json").read_text())["versions"]
    sites.await_hosts("lyon")
    sites.launchers["first"].send_signal(signal.SIGINT)
    sites.await_end("first", status=128 + signal.SIGINT)
    assert not sites.marks() and (sites.out / "model.safetensors").exists()
    sites.launch("first", "--from-snapshot", tmp_path / "snapshot")
    training(sites.out, "lyon.learner-0", incarnation=2)
    assert all(any(one["from_version"] == version for one in events(sites.out, "recover")) for version in versions)
    sites.await_hosts("lyon")
    sites.finish("first", "lyon")
    assert sites.audited()["abandoned_merges"] > 0


@pytest.fixture
def small_disk(sites):
    """Puts the first site's directory on a disk of its own, and yields the file that fills it."""
    sites.out.mkdir()
    output_of("mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", sites.out)
    yield sites.out / "ballast"
    output_of("umount", "-l", sites.out)


@pytest.mark.netns  # mount needs root
@pytest.mark.parametrize("ending", ["budget", "first", "lyon"])
def test_a_shard_that_returns_to_a_full_disk_waits_for_room_and_loses_nothing(sites, small_disk, tmp_path, ending):
    def fill_until_said(text):
        def fill():
            with suppress(OSError), small_disk.open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 16))
            return any(text in line for line in first.stdout_lines)

        until(fill, sites.story)

    sites.begin("lyon")
    sites.await_hosts("lyon")
    first = sites.launchers["first"]
    fill_until_said("the weights are not being stored")
    reached = sites.versions()
    if ending == "budget":
        (tmp_path / "hurry").touch()
    else:
        sites.launchers[ending].send_signal(signal.SIGINT)
    fill_until_said("[no-room-for-weights]")
    small_disk.unlink()
    if ending != "budget":
        sites.await_end(ending, status=128 + signal.SIGINT)
        sites.launch(ending)
    sites.finish("first", "lyon")
    said = "\n".join(first.stdout_lines)
    assert "Shard 1 is back from lyon" in said and "[restarted]" not in said and "[progress-lost]" not in said
    stored = {p: n for folder in sites.out.glob("state/shard-*") for p, n in light.stored_state(folder)[0].items()}
    assert all(stored[p] >= n for p, n in enumerate(reached))


LEAVES_ITS_WEIGHTS = """
import os, sys, time, torch, diloco
from safetensors.torch import save_file
from diloco._base.launch import this_launch
model = torch.nn.ParameterDict({f"w{i}": torch.nn.Parameter(torch.zeros(64, 64)) for i in range(4)})
learner, folder = diloco.Learner(model), sys.argv[2]
while not learner.finished:
    for one in model.values():
        one.data += 0.01 * torch.randn(64, 64)
    learner.step(tokens=10**7 if os.path.exists(f"{folder}/hurry") else 1)
    time.sleep(0.02)
learner.close(finish=True)
save_file(model.state_dict(), f"{folder}/{this_launch().site}.safetensors")
time.sleep(1)
"""


@pytest.mark.netns  # mount needs root
@pytest.mark.parametrize("fault", ["full disk", "lost"])
def test_a_host_that_fails_at_the_end_does_not_cost_the_model(sites, cleanup, tmp_path, monkeypatch, fault):
    monkeypatch.setenv("TMPDIR", str(tmp_path)), monkeypatch.setenv("HOME", str(tmp_path))
    sites.script = tmp_path / "train.py"
    sites.script.write_text(LEAVES_ITS_WEIGHTS)
    (lyon := tmp_path / "lyon").mkdir()
    output_of("mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", lyon)
    cleanup.callback(output_of, "umount", "-l", lyon)
    # Otherwise lyon's leap in tokens is refused if it comes before that of the first site.
    sites.begin("lyon", options=["--setting", "max_tokens_per_step=1e7"])
    sites.await_hosts("lyon")
    first = sites.launchers["first"]
    (tmp_path / "hurry").touch()
    if fault == "lost":
        until((tmp_path / "first.safetensors").exists, sites.story)
        sites.kill("lyon")
        for mark in sites.marks():
            cleanup.callback(spare_folders.drop, marked(mark.parent))
    while fault == "full disk" and not any("is back from" in line for line in first.stdout_lines):
        with suppress(OSError), (lyon / "ballast").open("ab", buffering=0) as file:
            while file.write(bytes(1 << 16)):
                pass
        assert first.running, sites.story()
    (lyon / "ballast").unlink(missing_ok=True)
    assert first.wait(200) == 0, sites.story()
    assert ("recovered from this site's copy" in first.tail(99)) == (fault == "lost")
    assert "[progress-lost]" not in first.tail(99) and "% of the new " not in first.tail(99), first.tail(99)
    model, last = load_file(sites.out / "model.safetensors"), load_file(tmp_path / "first.safetensors")
    torch.testing.assert_close(model, last, rtol=0, atol=0.02)
    assert not (sites.marks() or (sites.out / "state/last-copy").exists())
    sites.audited()


def test_a_shard_from_the_sites_copy_counts_the_work_since_it_left(syncer, tmp_path):
    def train(steps):
        for _ in range(steps):
            weights["a"].data += 0.01
            weights["b"].data += 0.01
            learner.step(tokens=10)
            time.sleep(0.005)

    state, settings = tmp_path / "state", {"num_fragments": 2, "sync_every": 4, "durability": "merge"}
    shards = [syncer(options=["--state-dir", str(state), f"--shard={at}/2"], **settings) for at in range(2)]
    addresses, folder = ",".join(one.endpoint for one in shards), state / "shard-1-of-2"
    weights = {name: torch.zeros(8, 8, requires_grad=True) for name in "ab"}
    with diloco.Learner(weights, addresses) as learner:
        until(lambda: train(1) or learner.stats()["adoptions"] > 8)
        shards[1].pause()
        shutil.copytree(folder, tmp_path / "before it left")
        shards[1].resume()
        train(40)
        trained = learner.stats()["tokens"]
        learner.close(finish=True)
    diloco.snapshot(addresses, tmp_path / "copy")
    for shard in shards:  # A running shard 0 has stored its records only with its last version.
        shard.kill()
    shutil.rmtree(folder), (tmp_path / "before it left").rename(folder)
    light.store_lost_shard(str(state), 1, 2, str(tmp_path / "copy"))
    with diloco.Syncer(shard="1/2", state_dir=state, **settings) as restored:
        assert restored.status()["run_tokens"] == trained


def test_a_shard_that_cannot_store_its_last_weights_leaves_them_in_a_spare_folder(syncer, learner, tmp_path):
    state, full, spare = tmp_path / "state", tmp_path / "file/below", tmp_path / "spare"
    full.parent.touch()
    running = syncer(options=["--state-dir", str(state), f"--spare-dir={full}", f"--spare-dir={spare}"])
    training = learner(running, "a", steps=10**6)
    until(lambda: running.status()["rounds_merged"] > 8)
    state.rename(tmp_path / "old"), state.touch()  # No file can be written there any more.
    failed_at = running.status()["rounds_merged"]
    until(lambda: running.status()["rounds_merged"] > failed_at + 2 * len(running.status()["fragments"]))
    training.kill()
    newest = {one["index"]: one["version"][1] for one in running.status()["fragments"]}
    running.send_signal(signal.SIGTERM)
    assert running.wait() == 0 and "[state-moved]" in running.tail()
    assert not lacking(light.stored_state(spare)[0], newest)


def test_a_damaged_mark_is_refused_and_its_advice_mends_it(tmp_path):
    options = LaunchOptions([], str(tmp_path), 1, 1, 2, 0, None, 60)
    (folder := options.state_folders[1]).mkdir(parents=True)
    (folder / "hosted.json").write_text('{"term": "ly')
    (tmp_path / ".lock").touch()
    done = run_diloco("launch", "--listen", "127.0.0.1:0", "--shards", 2, "--out", tmp_path, "-m", "train")
    assert done.returncode == 1 and "hosted.json is damaged" in done.stderr and not syncer_pids(tmp_path)
    (folder / "hosted.json").write_text(re.search(r"\{.*\}", done.stderr)[0].replace("NAME", "lyon.1.c423db3d"))
    assert marked(folder) == Assignment("lyon", 1, "c423db3d")
