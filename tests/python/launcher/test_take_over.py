"""A run outlives its first site: the other sites keep its weights, and any of them can take it over."""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import signal
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from described import describe_launch
from launch import SUPPORT, run_diloco
from launched import events, logs, syncer_pids, until
from safetensors.torch import load_file

import diloco
from diloco._base.display.command import CommandError
from diloco._base.light import light
from diloco._C_light import SiteMessage
from diloco._checkpoint.copies import intact_copy, joined, ranked_copies
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import read_index
from diloco._lab.testing import Host, connect
from diloco._launcher.core.events import (
    Ending,
    Exit,
    ModelFromCopy,
    Observation,
    Outcome,
    Say,
    Send,
    Start,
    Terminate,
)
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.timeline import follows, gone_back, taken_over
from diloco._launcher.core.view import LEFT, View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites import addresses, membership
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.invitation import read_invitation
from diloco._launcher.sites.keys import read_public
from diloco._launcher.state.roles import check_role, take_over_state, with_run_settings
from diloco._launcher.state.site_copy import record_of, store_of

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("warm_starts")]
LISTEN = ("--listen", "127.0.0.1:0")
RUN = ("--preset", "auto", "--max-tokens", "2e7")
RELEASED = Path(__file__).parents[2] / "released"
TRAINED = math.log(50257) / 2  # a loss


class Sites:
    """Each site's --out has its name."""

    def __init__(self, program, home: Path) -> None:
        self._program, self.home = program, home
        self.hosts = {}  # of the sites that have a network namespace

    def launch(self, site, *words):
        words = ["launch", "--learners", 1, "--out", site, *words, SUPPORT / "surviving_script.py"]
        return self._program(*words, module="diloco", cwd=self.home, place=self.hosts.get(site))

    def first(self, site, *words):
        says(launcher := self.launch(site, *words), "lets another site join")
        return launcher

    def join(self, host, site, *words):
        if not (self.home / f"{host}-{site}").exists():
            self.do("invite", host, site, "--file", f"{host}-{site}")
        return self.launch(site, "--join", f"{host}-{site}", *words)

    def do(self, *words) -> str:
        command = self._program(*words, module="diloco", cwd=self.home, place=self.hosts.get(words[1]))
        assert command.wait(200) == 0, command.tail()
        return "\n".join(command.stdout_lines)

    def status(self, site):
        return json.loads(self.do("status", site, "--json", "-"))

    def seen(self, name):
        """Waits for that note, and uses it up."""
        until((file := self.home / "seen" / name).exists, self.logs, 200)
        return torch.load(file.rename(file.with_suffix(".used")))

    def train(self, host, syncs):
        merges = len(events(self.home / host, "merge"))
        fragments = len(events(self.home / host, "plan")[0]["fragments"])
        until(lambda: len(events(self.home / host, "merge")) >= merges + syncs * fragments, self.logs)

    def copies(self, site):
        return ranked_copies(store_of(RunDirectory(self.home / site)))

    def lose(self, site, launcher):
        launcher.send_signal(signal.SIGSTOP)
        for pid in syncer_pids(self.home / site):
            os.kill(pid, signal.SIGKILL)
        launcher.send_signal(signal.SIGKILL)
        launcher.wait()

    def rebuild(self, site, launcher, lost):
        self.lose(site, launcher)
        shutil.copytree((self.home / site).rename(self.home / lost) / "keys", self.home / site / "keys")

    def logs(self):
        return "\n".join(logs(out.parent) for out in self.home.glob("*/logs"))


@pytest.fixture
def sites(program, tmp_path):
    return Sites(program, tmp_path)


def says(launcher, text):
    return launcher.wait_line(text, stream="stdout", timeout_s=200)


def fails(launcher, text):
    assert launcher.wait(200) in (1, 2) and text in launcher.tail(80), launcher.tail(80)


def test_a_sharded_site_takes_a_lost_run_over_and_the_others_follow_with_their_state(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN, "--setting", "outer_momentum=0.6", "--snapshot-every-s", 4)
    lyon = sites.join("paris", "lyon", "--ranks", 2, "--stop-s", 5)
    oslo = sites.join("paris", "oslo", "--alone-s", 1, "--stop-s", 5)
    for name in ("lyon.learner-0", "oslo.learner-0"):
        sites.seen(f"{name}.start")
    sites.do("ctl", "paris", "set", "max_norm_ratio=500")
    sites.train("paris", 3)
    until(lambda: sites.copies("lyon"), sites.logs)  # at the snapshot interval
    assert list(read_index(RunDirectory(tmp_path / "paris").taken()[-1])["learners"]) == ["learner-0"]
    assert any("rows" in fragment for fragment in events(tmp_path / "paris", "plan")[0]["fragments"])
    fails(sites.launch("lyon", "--take-over", *LISTEN), "[take-over-refused]")
    assert lyon.running

    before = sites.status("paris")
    sites.train("paris", 4)  # A copy does not count the last sync or two.
    sites.lose("paris", paris)
    fails(oslo, "--take-over")
    assert "old" in says(oslo, "oslo/model.safetensors is this site's copy")
    assert load_file(tmp_path / "oslo/model.safetensors")["count"] > 0
    assert "the site's copy" in sites.do("export", "oslo", "exported")
    assert (tmp_path / "exported").read_bytes() == (tmp_path / "oslo/model.safetensors").read_bytes()

    take_over = ["--take-over", *LISTEN, "--shards", 2, "--ranks", 2]
    new = sites.first("lyon", *take_over)
    assert lyon.wait() == 1 and "outer momentum" in says(new, "takes the run over")
    after = sites.status("lyon")
    assert after["settings"] == before["settings"] and after["run_tokens"] > before["run_tokens"]
    assert after["fitted"].keys() == before["fitted"].keys() and "outer_lr" in after["fitted"]
    assert "outer_momentum" not in after["fitted"]
    others = [sites.join("lyon", site) for site in ("oslo", "paris")]
    for site in ("lyon", "oslo", "paris"):
        start = sites.seen(f"{site}.learner-0.start")
        assert (start["source"], start["donors"]) == ("snapshot", (f"{site}.learner-0",)), logs(tmp_path / site)
        assert start["adam"] > 0 and start["loss"] < TRAINED and start["read"] > before["run_tokens"]
    assert list(tmp_path.glob("paris/abandoned-*/state/manifest.json"))
    fails(sites.launch("paris", *LISTEN, *RUN), "belongs to a site that joined")
    for site in ("lyon", "oslo"):
        fails(sites.join("paris", site), "is from before the run")

    (tmp_path / "hurry").touch()
    assert [one.wait(200) for one in (new, *others)] == [0, 0, 0], sites.logs()
    assert len({(tmp_path / site / "model.safetensors").read_bytes() for site in ("lyon", "oslo", "paris")}) == 1
    assert (tmp_path / "oslo/logs/fetch.log").read_text().endswith("and downloaded 0\n")
    assert len(sites.copies("oslo")) == 1
    assert "exact" in sites.do("audit", "lyon", "oslo", "paris")
    again = sites.launch("lyon", *take_over)
    assert again.wait(200) == 0 and says(again, "has spent its budget already")


def test_a_killed_learner_prefers_its_own_disk_and_a_stopped_run_moves_without_loss(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN)
    sites.seen("learner-0.start")
    sites.train("paris", 1)
    lyon = sites.join("paris", "lyon")
    assert sites.seen("lyon.learner-0.start")["donors"] == ("learner-0",)
    sites.do("snapshot", "paris", "snapshot", "--learners", "learner-*")
    until(lambda: list(tmp_path.glob("lyon/timeline-*/state/learners/*/state@*/manifest-0.json")), sites.logs)
    sites.train("paris", 2)
    os.kill(events(tmp_path / "paris", "join")[-1]["pid"], signal.SIGKILL)
    assert sites.seen("lyon.learner-0.start")["donors"] == ("lyon.learner-0", "learner-0")

    sites.train("paris", 1)
    sites.do("stop", "paris")
    assert (paris.wait(), lyon.wait()) == (0, 0)
    moved = sites.first("lyon", "--take-over", *LISTEN, "--learners", 0, "--max-tokens", "3e7")
    sites.do("export", "lyon/state", "moved")
    assert (tmp_path / "moved").read_bytes() == (tmp_path / "paris/model.safetensors").read_bytes()
    status = sites.status("lyon")
    assert status["rule"]["peak_stride"] > 0  # No learner has connected, so it comes from the site's copy.
    edges = status["data"][0]["read"]
    assert abs(sum(edges[1::2]) - sum(edges[::2]) - status["run_tokens"]) <= 2 * 16 * 4
    assert says(paris, f"has trained on {status['run_tokens']:,} samples")
    assert (status["settings"]["preset"], status["settings"]["max_tokens"]) == ("auto", "30000000")
    moved.send_signal(signal.SIGTERM)
    moved.wait()
    sites.first("lyon", "--take-over", *LISTEN)
    assert sites.seen("lyon.learner-0.start")["adam"] == sites.seen("lyon.learner-0.end")["adam"]


def test_a_first_site_that_is_rebuilt_from_its_keys_never_replaces_trained_weights(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN, "--learners", 0)
    lyon = sites.join("paris", "lyon")
    sites.seen("lyon.learner-0.start")
    sites.train("paris", 4)
    (tmp_path / "hold-lyon").touch()
    sites.rebuild("paris", paris, "lost")
    until(lambda: sites.copies("lyon"), sites.logs)  # although it makes no step
    (tmp_path / "hold-lyon").unlink()
    late = events(tmp_path / "lost", "join")[-1]["pid"]
    os.kill(late, signal.SIGSTOP)
    try:
        says(paris := sites.first("paris", *LISTEN, *RUN), "remove paris/keys/timeline")
    finally:
        os.kill(late, signal.SIGCONT)
    assert sites.seen("learner-0.start")["loss"] < TRAINED
    assert {event["from"] for event in events(tmp_path / "paris", "init")} == {"recovered"}

    sites.rebuild("paris", paris, "lost again")
    (tmp_path / "paris/keys/timeline").unlink()
    sites.first("paris", *LISTEN, *RUN)
    assert sites.seen("learner-0.start")["loss"] > TRAINED
    fails(lyon, "[other-history]")
    kept = (tmp_path / "lyon/model.safetensors").read_bytes()
    fails(sites.join("paris", "lyon"), "[other-history]")
    assert (tmp_path / "lyon/model.safetensors").read_bytes() == kept
    assert not any(event["learner"] != "learner-0" for event in events(tmp_path / "paris", "join"))
    sites.do("stop", "paris")  # as that message advises
    sites.first("lyon", "--take-over", *LISTEN)
    assert sites.seen("lyon.learner-0.start")["loss"] < TRAINED


def test_a_site_that_has_left_and_returned_is_awaited_again(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN, "--learners", 0)
    for stopped in ("lyon", "paris"):
        lyon = sites.join("paris", "lyon")
        sites.seen("lyon.learner-0.start")
        sites.train("paris", 1)
        until(lambda: "left" not in sites.status("paris")["sites"]["confirmed"].values(), sites.logs, 30)
        sites.do("stop", stopped)
        assert lyon.wait() == 0
    assert paris.wait() == 0 and json.loads((tmp_path / "paris/result.json").read_text())["sites_with_model"] == [
        "lyon"
    ]


def test_no_learner_starts_while_a_rebuilt_site_lacks_the_weights(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN, "--learners", 0)
    lyon = sites.join("paris", "lyon")
    sites.seen("lyon.learner-0.start")
    sites.train("paris", 2)
    sites.rebuild("paris", paris, "lost")
    until(lambda: list(tmp_path.glob("lyon/timeline-*/state/learners/*/state@*/manifest-0.json")), sites.logs)
    os.kill(events(tmp_path / "lost", "join")[-1]["pid"], signal.SIGKILL)
    paris = sites.first("paris", *LISTEN, *RUN)
    says(lyon, "No learner starts")
    sites.do("stop", "paris")
    assert (paris.wait(), lyon.wait()) == (0, 1) and says(lyon, "lyon/model.safetensors is this site's copy")
    assert not events(tmp_path / "paris", "join")

    lyon = sites.first("lyon", "--take-over", *LISTEN)
    assert sites.seen("lyon.learner-0.start")["adam"] > 0
    sites.do("invite", "lyon", "oslo")
    sites.rebuild("lyon", lyon, "lost too")
    sites.first("lyon", "--take-over", *LISTEN)
    assert sites.status("lyon")["settings"]["max_tokens"] == "20000000"


def test_shards_that_are_rebuilt_from_their_keys_get_weights_and_data_back_from_a_sharded_island(sites, tmp_path):
    paris = sites.first("paris", *LISTEN, *RUN, "--shards", 2, "--learners", 0)
    sites.join("paris", "lyon", "--ranks", 2)
    sites.seen("lyon.learner-0.start")
    sites.train("paris", 4)
    read = sites.status("paris")["data"][0]["read"][1]
    sites.rebuild("paris", paris, "lost")
    sites.first("paris", *LISTEN, *RUN, "--shards", 2)
    start = sites.seen("learner-0.start")
    assert start["loss"] < TRAINED and start["read"] >= read > 0
    assert {event["from"] for event in events(tmp_path / "paris", "init")} == {"recovered"}


@pytest.mark.netns
def test_a_site_behind_a_slow_link_takes_over_and_the_lost_one_returns(sites, cleanup, tmp_path):
    sites.hosts = hosts = {name: cleanup.enter_context(Host(name)) for name in ("paris", "lyon")}
    link = cleanup.enter_context(connect(*hosts.values(), rate_mbit=10, delay_ms=50))
    paris = sites.first("paris", "--listen", f"{link.address(hosts['paris'])}:0", *RUN)
    sites.join("paris", "lyon", "--stop-s", 5)
    for name in ("learner-0", "lyon.learner-0"):
        sites.seen(f"{name}.start")
    sites.train("paris", 6)
    sites.lose("paris", paris)
    lyon = sites.first("lyon", "--take-over", "--listen", f"{link.address(hosts['lyon'])}:0")
    paris = sites.join("lyon", "paris")
    for site in hosts:
        start = sites.seen(f"{site}.learner-0.start")
        assert start["loss"] < TRAINED and start["adam"] > 0 and start["read"] > 0
    sites.do("stop", "lyon")
    assert (lyon.wait(200), paris.wait(200)) == (0, 0), sites.logs()
    assert len({(tmp_path / site / "model.safetensors").read_bytes() for site in hosts}) == 1


@pytest.mark.parametrize("shards", [1, 2])
def test_a_copy_counts_only_the_tokens_that_are_in_its_weights(syncer, shards):
    address = ",".join(syncer(options=["--shard", f"{at}/{shards}"], sync_every=200).endpoint for at in range(shards))

    def counts():
        run = SyncerClient(address, None).in_detail()
        return run.tokens, record_of(run)["tokens"], record_of(run)["trained"]

    with diloco.Learner(torch.nn.Linear(4, 4), address, learner_id="a", join_timeout_s=100) as learner:
        learner.step(10)
        learner.close(finish=True)
    with diloco.Learner(torch.nn.Linear(4, 4), address, learner_id="a", join_timeout_s=100) as learner:
        learner.step(6)
        until(lambda: counts() == (16, 10, {"a": 10}), counts, 30)


def test_a_learner_that_never_had_the_weights_keeps_the_stored_state(syncer, tmp_path, monkeypatch):
    def incarnation(server, join_timeout_s):
        model = torch.nn.Linear(4, 4)
        with diloco.Learner(model, server.endpoint, learner_id="a", join_timeout_s=join_timeout_s) as learner:
            learner.recover(torch.optim.Adam(model.parameters()), patience_s=1)
            learner.step(10)
        return list(tmp_path.glob("run/state/learners/a/state@*"))

    sound, rebuilt = syncer(), syncer(env={"DILOCO_AWAIT_WEIGHTS": "1"})
    describe_launch(monkeypatch, run_dir=str(tmp_path / "run"))
    stored = incarnation(sound, 100)
    assert stored and incarnation(rebuilt, 0) == stored != incarnation(sound, 100)


def stored_site(out):
    """It dials nothing, since any program may have its syncer's port by now."""
    shutil.copytree(RELEASED / "site-copy-1", out)
    membership.record(out / "keys", membership.of(out / "keys")._replace(dials=""))
    return out


def test_a_stored_site_is_taken_over_from_its_intact_copy_and_refused_without_one(tmp_path):
    def take_over(out, damaged):
        for copy in ranked_copies(store_of(RunDirectory(stored_site(out))))[:damaged]:
            file = copy.objects("weights")[-1].file
            file.write_bytes(file.read_bytes()[:-1] + b"x")
        words = ["--learners", 1, "--max-tokens", 230, "--out", out, SUPPORT / "recovering_script.py"]
        return run_diloco("launch", "--take-over", *LISTEN, *words, cwd=tmp_path)

    refused = take_over(tmp_path / "a", 2)
    assert refused.returncode == 1 and "none that is intact" in refused.stderr and (tmp_path / "a/keys/site").exists()
    done = take_over(tmp_path / "b", 1)
    assert done.returncode == 0 and "[copy-damaged]" in done.stdout, done.stdout + done.stderr
    start = torch.load(tmp_path / "seen/start-0-0")
    assert (start["step"], start["loop"], start["schedule"], start["counted"]) == (101, 101, 101, 202)
    invitation = read_invitation(RELEASED / "invitation-2/paris.invite")
    assert invitation.earlier == read_public(tmp_path / "a/keys/syncer.public")


def test_a_busy_port_is_refused_before_the_keys_change(tmp_path):
    options = LaunchOptions([], str(stored_site(tmp_path / "lyon")), 1, 1, 1, 0, None, 1, take_over=True)
    with socket.create_server(("127.0.0.1", 0)) as busy, pytest.raises(CommandError, match="is in use"):
        addresses.as_first(options, f"127.0.0.1:{busy.getsockname()[1]}", on_cluster=False)
    assert (options.keys / "site").exists()


@pytest.mark.parametrize("sample", ["site-copy-1", "site-copy-2"])
def test_a_stored_copy_opens_as_a_state_directory_from_which_a_syncer_starts(sample, syncer, tmp_path):
    store = store_of(RunDirectory(shutil.copytree(RELEASED / sample, tmp_path / "site")))
    copy = intact_copy(store, pytest.fail)
    assert not copy.names and run_diloco("export", copy.path, tmp_path / "m.safetensors").returncode == 0
    assert (tmp_path / "m.safetensors").read_bytes() == (RELEASED / "site-copy-1/model.safetensors").read_bytes()
    running = syncer(preset="auto", options=["--state-dir", str(copy.path)])
    running.wait_line("has the weights of 4 fragments")
    assert running.status()["run_tokens"] == 202


def test_a_copy_that_another_process_has_joined_is_not_joined_again(tmp_path):
    store = store_of(RunDirectory(stored_site(tmp_path / "site")))
    in_parts = ranked_copies(store)[0]
    assert joined(in_parts) == joined(in_parts) == ranked_copies(store)[0] != in_parts


def test_a_full_disk_is_no_reason_to_take_an_older_copy(tmp_path, monkeypatch):
    store = store_of(RunDirectory(stored_site(tmp_path / "site")))
    before = store.checkpoints()
    monkeypatch.setattr(light, "store_copy", mock.Mock(side_effect=OSError("No space left on device")))
    with pytest.raises(OSError, match="expected room"):
        intact_copy(store, pytest.fail)
    assert store.checkpoints() == before and not list(store.incomplete())


def test_a_copy_whose_parts_leave_a_gap_is_not_joined(tmp_path):
    store = store_of(RunDirectory(stored_site(tmp_path / "site")))
    before = sorted(store.path.rglob("*"))
    (sharded,) = (copy for copy in store.checkpoints() if len(copy.manifests) == 2)
    with pytest.raises(ValueError, match="do not cover"):
        joined(sharded._replace(manifests=sharded.manifests[:1]))
    assert sorted(store.path.rglob("*")) == before


def test_the_same_command_finishes_a_take_over_that_a_crash_has_interrupted(tmp_path, monkeypatch):
    def crashing(function):
        def call(*arguments):
            if next(calls) == at:
                raise KeyboardInterrupt
            return function(*arguments)

        return call

    def take_over():
        options = LaunchOptions([], str(tmp_path / str(at)), 1, 1, 1, 0, None, 1, take_over=True)
        take_over_state(options := addresses.as_first(options, "127.0.0.1:0", on_cluster=False), print)
        return with_run_settings(options)

    for at in range(30):
        out, calls = stored_site(tmp_path / str(at)), itertools.count()
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            for name in ("rename", "replace"):
                patch.setattr(os, name, crashing(getattr(os, name)))
            take_over()
        options = take_over()
        kept = {"preset": "auto", "max_tokens": "200", "trust_radius": "0", "scale_inner": "false"}  # its own rule
        assert (options.site, options.settings) == ("lyon", kept)
        assert light.stored_state(options.state)[:2] == ({0: 8, 1: 7, 2: 7, 3: 7}, 202)
        assert (out / "state/learners/lyon.learner-0").is_dir() and (out / "keys/syncer.secret").exists()
    assert next(calls) < at
    with pytest.raises(CommandError, match="from before a take-over"):  # as if Slurm had requeued the old job
        check_role(replace(options, join="a:1"))
    shutil.rmtree(options.state)
    with pytest.raises(CommandError, match="none that is intact"):  # No invited site could bring the weights back.
        take_over()


def test_only_a_users_decision_leads_from_one_timeline_to_another():
    back = gone_back("b", 1000, "a")
    again = gone_back("c", 900, taken_over("x", back))  # on a machine whose clock is behind
    assert follows(back, "a") and follows(again, taken_over("x", back)) and follows(taken_over("x", "a"), back)
    assert not any(follows(new, old) for new, old in [("d", "a"), ("a", back), (back, again), ("a", "a.x")])


def joining(versions):
    """What a site does whose copy has nine outer steps."""
    machine = Machine(LaunchOptions([], "", 1, 1, 1, 0, None, 1, join="a:1", site="lyon"), in_pod=False)
    seen = Observation(answer=View(timeline="a", versions=versions, max_learners=9), kept={"a": {0: 9}})
    return [action for now in range(0, 12, 2) for action in machine.handle(seen, now)]


def test_a_site_stays_out_of_a_syncer_without_the_weights_and_names_one_that_is_far_behind():
    *actions, end = joining({})
    assert Start("lyon.learner-0") not in actions and Send(SiteMessage(confirmation=LEFT)) in actions
    assert "--take-over" in end.failures[0].text
    for steps, codes in ((7, []), (6, ["copy-ahead"])):
        assert [one.code for one in joining({0: (2, steps)}) if isinstance(one, Say) and one.code] == codes


def test_a_site_gives_up_a_syncer_to_which_nobody_brings_the_weights():
    machine = Machine(options := LaunchOptions([], "", 1, 1, 1, 0, None, 1, join="a:1", site="lyon"), in_pod=False)
    seen = Observation(answer=View(timeline="a", awaits_weights=True, max_learners=9))
    ends = [Terminate("lyon.learner-0") in machine.handle(seen, now) for now in (0, 1, 60, options.alone_s + 60)]
    assert ends == [False, False, False, True]


def test_a_site_that_has_never_seen_the_lost_weights_in_a_status_fails_and_writes_its_copy():
    machine = Machine(LaunchOptions([], "", 1, 1, 1, 0, None, 1, join="a:1", site="lyon"), in_pod=False)
    untrained = View(timeline="a", max_learners=9)
    stopping = untrained._replace(awaits_weights=True, stopping=True, final=True, confirmed={"lyon": LEFT})
    actions = machine.handle(Observation(answer=untrained), 0)
    actions += machine.handle(Observation({"lyon.learner-0": Ending(Outcome.KILLED)}, stopping), 1)
    actions += [action for now in range(2, 9) for action in machine.handle(Observation(answer=stopping), now)]
    end = next(action for action in actions if isinstance(action, Exit))
    assert end.status == 1 and ModelFromCopy() in actions


def test_the_record_has_the_settings_the_data_and_the_rule_of_all_shards(syncer):
    shards = [syncer(options=["--shard", f"{at}/2"], preset="auto", num_fragments=2) for at in range(2)]
    address, model = (
        ",".join(one.endpoint for one in shards),
        torch.nn.Sequential(*map(torch.nn.Linear, [8, 8], [8, 8])),
    )
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, address, join_timeout_s=100)
    loader = diloco.data.ShareLoader(range(40), "lease")
    loader.attach(optimizer)
    for _ in loader:
        model(torch.randn(8)).sum().backward()
        optimizer.add_tokens(1)
        optimizer.step()
    optimizer.close(finish=True)
    run, status = SyncerClient(address, None).in_detail(), diloco.status(address)
    record = record_of(run)
    assert record["data"] == {"format": 1, "datasets": status["data"], "rule": status["rule"]} and status["data"]
    assert (record["settings"], record["fitted"]) == (status["settings"], sorted(status["fitted"]))
    rules = [json.dumps({"clock": at, "factors": {str(at): 0.5}}) for at in range(2)]
    run.shards = [one._replace(details=one.details._replace(stored_rule=rules[one.shard])) for one in run.shards]
    assert record_of(run)["data"]["rule"] == {"clock": 0, "factors": {"0": 0.5, "1": 0.5}}
