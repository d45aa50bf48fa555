"""A syncer of several shards, with real processes: it behaves as one syncer to learners and to every command."""

import json
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from island_task import BATCH
from launched import until
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner

import diloco
from diloco._base import run_state, shard_status
from diloco._C_light import SiteState
from diloco._launcher.core.view import QUIET_S, REUSE_S, view_of
from diloco._launcher.sites import polling
from diloco._loop.handle import LearnerHandle
from diloco.cli import app

RUN = {"preset": "none", "sync_every": 4, "num_fragments": 4, "overlap_steps": 1, "heartbeat_interval_s": 0.05}


class Shards(ExitStack):
    def __init__(self, count, folder=None, logs=False, **settings):
        super().__init__()
        self.count, self.folder, self.logs, self.settings = count, folder, logs, RUN | settings
        self.syncers = [self.start(index) for index in range(count)]
        self.endpoint = ",".join(syncer.endpoint for syncer in self.syncers)

    def start(self, index, bind="127.0.0.1:0"):
        files = {"state_dir": self.folder / "state"} if self.folder else {}
        if self.logs:
            files |= {"event_log": self.folder / f"events-{index}.jsonl", "capture": self.folder / "capture"}
        syncer = diloco.Syncer(bind, shard=f"{index}/{self.count}", shutdown_s=1, **files, **self.settings)
        return self.enter_context(syncer)

    def status(self):
        return diloco.status(self.endpoint)


class Trainer:
    def __init__(self, endpoint, name, **options):
        torch.manual_seed(len(name))
        self.model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(4)))
        inner = torch.optim.AdamW(self.model.parameters(), lr=1e-2)
        self.opt = diloco.DiLoCoOptimizer(inner, self.model, endpoint, learner_id=name, tokens=lambda: 10, **options)

    def step(self):
        self.opt.zero_grad()
        self.model(torch.ones(2, 8)).square().mean().backward()
        self.opt.step()

    def versions(self):
        return [n for _, n in self.opt.stats()["versions"]]


def train_until(condition, *trainers):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        for trainer in trainers:
            trainer.step()
        time.sleep(0.002)


def command(*words):
    return CliRunner().invoke(app, [str(word) for word in words])


def exported(source, file):
    result = command("export", source, file)
    assert result.exit_code == 0, result.output
    return load_file(file)


def assert_same(weights, others):
    torch.testing.assert_close(dict(weights), dict(others), rtol=0, atol=0)


def finished_run(count, folder, **settings):
    with Shards(count, folder, **settings) as shards:
        trainer = Trainer(shards.endpoint, "a", ledger_dir=folder)
        train_until(lambda: min(trainer.versions()) > 2, trainer)
        trainer.opt.close(finish=True)
    return trainer


def test_the_commands_show_one_run(tmp_path):
    with Shards(3, tmp_path, logs=True, preset="auto", max_tokens=1000) as shards:
        trainer = Trainer(shards.endpoint, "a", ledger_dir=tmp_path)
        assert "outer_lr = 0.5" in diloco.ctl(shards.endpoint, outer_lr=0.5)
        assert [syncer.status()["settings"]["outer_lr"] for syncer in shards.syncers] == ["0.5"] * 3
        train_until(lambda: trainer.opt.finished, trainer)
        trainer.opt.close(finish=True)
        status = shards.status()
        assert [row["index"] for row in status["fragments"]] == [0, 1, 2, 3]
        assert [row["id"] for row in status["learners"]] == ["a"]
        assert status["learners"][0]["versions"] == [row["version"] for row in status["fragments"]]
        assert (status["ended"], status["run_tokens"], status["ledger"]["merged"]) == (True, 1000, 4000)
        assert "shards (3)" in command("status", shards.endpoint).output
        assert_same(exported(shards.endpoint, tmp_path / "live.safetensors"), trainer.model.state_dict())
        doctor = command("doctor", "--syncer", shards.endpoint, "--step-s", 1)
        assert doctor.exit_code == 0 and "the 3 shards of one run" in doctor.output, doctor.output
    assert_same(exported(tmp_path / "state", tmp_path / "stored.safetensors"), trainer.model.state_dict())
    logs = sorted(tmp_path.glob("events-*"))
    audit = json.loads(command("audit", *logs, "--ledger-dir", tmp_path, "--json", "-").stdout)
    assert (audit["ok"], audit["ledger"]["merged"], audit["rounds"]) == (True, 4000, status["rounds_merged"])
    partial = command("audit", *logs[:2], "--ledger-dir", tmp_path)
    assert partial.exit_code == 1 and "shard 2 of 3 is missing" in partial.output
    again = tmp_path / "again.safetensors"
    assert command("replay", *logs, "--capture", tmp_path / "capture", "--out", again).exit_code == 0
    assert_same(load_file(again), trainer.model.state_dict())
    assert command("replay", *logs, "--capture", tmp_path / "capture", "--out", again, "--until", 4).exit_code == 0
    assert not torch.equal(load_file(again)["0.weight"], trainer.model[0].weight)


@pytest.mark.parametrize("stores", [False, True])
def test_while_a_shard_is_away_the_others_merge_and_it_gets_its_fragments_back(tmp_path, stores):
    with Shards(2, tmp_path if stores else None) as shards:
        trainer = Trainer(shards.endpoint, "a")
        train_until(lambda: min(trainer.versions()) > 1, trainer)
        lost = [row["index"] for row in shards.status()["fragments"] if row["shard"] == 1]
        shards.syncers[1].stop(0)
        before = trainer.versions()
        train_until(lambda: all(n > before[p] + 3 for p, n in enumerate(trainer.versions()) if p not in lost), trainer)
        status = shards.status()
        assert [bool(shard["error"]) for shard in status["shards"]] == [False, True]
        assert "shard 1: no syncer answers" in status["waiting"]
        with pytest.raises(ConnectionError, match="shard 1"):
            diloco.ctl(shards.endpoint, "pause")
        assert not shards.syncers[0].status()["paused"]
        shards.start(1, shards.syncers[1].endpoint)
        train_until(lambda: all(trainer.versions()[p] > before[p] + 1 for p in lost), trainer)
        trainer.opt.close(finish=True)
        assert_same(exported(shards.endpoint, tmp_path / "model.safetensors"), trainer.model.state_dict())


def test_a_stopped_run_goes_on_with_any_number_of_shards(tmp_path):
    last = finished_run(1, tmp_path, outer_optimizer="nesterov", outer_momentum=0.5, outer_lr=0.5)
    for count in (2, 4, 2, 1):
        with Shards(count, tmp_path, outer_optimizer="nesterov", outer_momentum=0.5, outer_lr=0.5) as shards:
            trainer = Trainer(shards.endpoint, "another")
            assert_same(trainer.model.state_dict(), last.model.state_dict())
            before = trainer.versions()
            assert before == last.versions()
            train_until(lambda: min(trainer.versions()) > max(before), trainer)  # noqa: B023
            trainer.opt.close(finish=True)
        last = trainer


def test_a_missing_folder_is_named_and_older_weights_are_not_taken_instead(tmp_path):
    finished_run(2, tmp_path)
    (tmp_path / "state" / "shard-1-of-2").rename(tmp_path / "elsewhere")
    with pytest.raises(OSError, match="shard-1-of-2', which is missing"):
        Shards(1, tmp_path)
    assert "shard-1-of-2" in command("export", tmp_path / "state", tmp_path / "model.safetensors").output


def test_a_shard_that_starts_without_its_weights_is_named(tmp_path, caplog):
    finished_run(2, tmp_path)
    (tmp_path / "state" / "shard-1-of-2").rename(tmp_path / "elsewhere")
    with Shards(2, tmp_path) as shards:
        Trainer(shards.endpoint, "a").opt.close()
    assert re.search(r"shard 1 of the syncer at \S+ has no trained weights", caplog.text)
    assert "[shard-untrained]" in caplog.text


def test_a_snapshot_of_shards_starts_another_number_of_them(tmp_path):
    with Shards(3) as shards, ThreadPoolExecutor() as pool:
        trainer = Trainer(shards.endpoint, "a")
        trainer.opt.recover()
        train_until(lambda: min(trainer.versions()) > 1, trainer)
        joiner = Trainer(shards.endpoint, "joiner")
        recovering = pool.submit(joiner.opt.recover)
        train_until(recovering.done, trainer)
        assert recovering.result().learners == ("a",)
        joiner.opt.close()
        taking = pool.submit(diloco.snapshot, shards.endpoint, tmp_path / "snapshot")
        train_until(taking.done, trainer)
        trainer.opt.close()
    assert list(taking.result()["learners"]) == ["a"]
    with Shards(2, from_snapshot=tmp_path / "snapshot") as shards:
        trainer = Trainer(shards.endpoint, "a")
        assert_same(trainer.model.state_dict(), exported(tmp_path / "snapshot", tmp_path / "model.safetensors"))
        assert trainer.versions() == [n for _, n in taking.result()["versions"]]
        assert trainer.opt.recover(snapshot=tmp_path / "snapshot").source == "snapshot"
        trainer.opt.close()


def test_a_wrong_list_is_refused_by_name():
    with Shards(2) as ours, Shards(2) as theirs, Shards(2, sync_every=8) as other:
        trainers = [Trainer(ours.endpoint, "ours"), Trainer(theirs.endpoint, "theirs")]
        train_until(lambda: all(min(one.versions()) > 20 for one in trainers), *trainers)
        (a, b), (_, foreign), (_, unlike) = (shards.endpoint.split(",") for shards in (ours, theirs, other))
        for wrong, message in (
            (a, "shard 0 of 2"),
            (f"{a},{a}", f"names tcp://{a} twice"),
            (f"{a},{a.replace('127.0.0.1', 'localhost')}", "is (syncer )?shard 0 of 2"),
            (f"{b},{a}", "is (syncer )?shard . of 2"),
            (f"{a},{unlike}", "sync_every"),
            (f"{a},{foreign}", "belong to different runs"),
        ):
            with pytest.raises(ValueError, match=message):
                diloco.status(wrong)
            with pytest.raises(ValueError, match=message):
                diloco.ctl(wrong, "pause")
            with pytest.raises(ValueError, match=message):
                Trainer(wrong, "lost")
        for trainer in trainers:
            trainer.opt.close()


@pytest.mark.parametrize("shard", ["2/2", "1", "-1/2", "0/0", "0/2x", "a/b", "0/2000"])
def test_a_malformed_shard_is_refused(shard):
    with pytest.raises(ValueError, match="expected I/N"):
        diloco.Syncer(preset="none", shard=shard)


def test_what_needs_one_shard_is_refused():
    with pytest.raises(ValueError, match="5 shards need at least as many fragments"):
        Shards(5)
    with Shards(2) as shards:
        with pytest.raises(ValueError, match="diloco export"):
            shards.syncers[0].weights()
        with diloco.Learner(nn.Sequential(nn.Linear(2, 2)), shards.endpoint) as learner:  # noqa: SIM117
            with pytest.raises(ValueError, match="several syncer shards cannot add"):
                learner.add_parameters([("head", nn.Parameter(torch.ones(2)))])


@pytest.mark.parametrize("settings", [{"lanes": 3, "chunk_bytes": 64}, {"mode": "lockstep", "min_quorum": 3}], ids=str)
def test_islands_of_every_kind_end_with_the_exported_model(ranks, tmp_path, settings):
    with Shards(2, tmp_path, max_tokens=300 * BATCH, heartbeat_interval_s=1, **settings) as shards:
        jobs = [
            ranks("to_the_end", size, how=how, syncer=shards.endpoint, learner_id=how, step_s=0.01)
            for how, size in (("alone", 1), ("ddp", 2), ("fsdp", 2))
        ]
        for job in jobs:
            job.every("joined")
        for job in jobs:
            job.tell("go")
        if "lanes" in settings:
            train_until(lambda: shards.status()["run_tokens"] > 20 * BATCH)
            shards.syncers[1].stop(0)
            shards.start(1, shards.syncers[1].endpoint)
        reports = [report for job in jobs for report in job.finish()]
        final, status = exported(shards.endpoint, tmp_path / "model.safetensors"), shards.status()
    assert all(report["weights"] == {name: tensor.tolist() for name, tensor in final.items()} for report in reports)
    assert status["ended"] and all(row["merged_fraction"] > 0 for row in status["learners"])


def test_eight_learners_in_bf16_keep_their_momentum_through_a_restart_and_end_with_the_exported_model(tmp_path):
    def learn_until(condition):
        while not condition():
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.param_groups[0]["lr"] = 0.001 * min(optimizer.stats()["steps"] + 1, 20)
                optimizer.zero_grad()
                loss_of(model, 32).backward()
                optimizer.step()

    def loss_of(model, rows):
        inputs = torch.randn(rows, 16, dtype=torch.bfloat16)
        return (model(inputs) - inputs).square().mean()

    def with_momentum():
        return (tmp_path / "events-1.jsonl").read_text().count('"outer_momentum":0.75')

    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Linear(16, 16)).bfloat16() for _ in range(8)]
    settings = {"preset": "auto", "num_fragments": 2, "sync_every": 8, "heartbeat_interval_s": 1}
    with Shards(2, tmp_path, logs=True, **settings) as shards:
        optimizers = [
            diloco.DiLoCoOptimizer(torch.optim.Adam(one.parameters()), one, shards.endpoint, learner_id=f"l{at}")
            for at, one in enumerate(models)
        ]
        learn_until(lambda: with_momentum() > 16)
        shards.syncers[1].stop(0)
        before, again = with_momentum(), shards.start(1, shards.syncers[1].endpoint)
        train_until(lambda: sum(row["state"] != "gone" for row in again.status()["learners"]) == 8)
        learn_until(lambda: with_momentum() > before + 8)
        for one in optimizers:
            one.close(finish=True)
        final = exported(shards.endpoint, tmp_path / "model.safetensors")
    assert loss_of(last := models[-1].eval(), 1000) < 0.2
    assert all(torch.equal(final[name], values) for name, values in last.named_parameters())
    assert torch.equal(final["1.running_var"], last[1].running_var)


def test_the_state_directory_of_521c019_goes_on_with_shards(tmp_path):
    shutil.copytree(Path(__file__).parents[2] / "released" / "521c019" / "state", tmp_path / "state")
    stored = exported(tmp_path / "state", tmp_path / "stored.safetensors")
    began = json.loads((tmp_path / "state" / "manifest.json").read_text())["manifest"]["settings"]
    kept = ("run_id", "num_fragments", "fragmenter", "outer_optimizer", "outer_momentum", "outer_lr")
    with Shards(2, tmp_path, **{name: began[name] for name in kept}) as shards:
        tensors = {name: torch.zeros_like(tensor, requires_grad=True) for name, tensor in stored.items()}
        with diloco.Learner(tensors, shards.endpoint, run_id=began["run_id"]):
            assert_same(tensors, stored)
    assert {folder.name for folder in (tmp_path / "state").glob("shard-*")} == {"shard-0-of-2", "shard-1-of-2"}


@pytest.mark.parametrize("away", [0, 1])
def test_an_early_stop_reaches_all_learners_while_a_shard_is_away(away):
    with Shards(2) as shards:
        a, b = Trainer(shards.endpoint, "a"), Trainer(shards.endpoint, "b")
        train_until(lambda: min(a.versions() + b.versions()) > 0, a, b)
        assert not LearnerHandle(b.opt).has_stopped_early() and not shards.status()["stopped_early"]
        shards.syncers[away].stop()
        LearnerHandle(a.opt).stop_early()
        train_until(LearnerHandle(b.opt).has_stopped_early)
        assert shards.status()["stopped_early"]
        late = Trainer(shards.endpoint, "c", join_timeout_s=0)
        train_until(LearnerHandle(late.opt).has_stopped_early)
        for one in (a, b, late):
            one.opt.close(flush_s=0)


def test_the_typed_state_of_a_run_agrees_with_its_status():
    with Shards(3, num_fragments=6, max_tokens=10**9) as shards:
        a, b = Trainer(shards.endpoint, "a"), Trainer(shards.endpoint, "b")
        train_until(lambda: min(a.versions() + b.versions()) > 2, a, b)
        b.opt.close(finish=True)
        diloco.ctl(shards.endpoint, "pause")
        train_until(lambda: not shards.status()["rounds"], a)
        a.opt.close(flush_s=0)
        until(lambda: {row["state"] for row in shards.status()["learners"]} == {"gone"})
        view, status = view_of(run_state.ask(shards.endpoint, 10, ("", ""), need_all=True)), shards.status()
    assert view.versions == {one["index"]: tuple(one["version"]) for one in status["fragments"]}
    assert (view.tokens, view.budget, view.rounds_merged) == (status["run_tokens"], 10**9, status["rounds_merged"])
    assert view.size == 4 * sum(one["numel"] for one in status["fragments"])
    assert view.paused and view.trained == {"a", "b"} and not (view.connected or view.silent or view.final)
    for row in status["learners"]:
        one = view.members[row["id"]]
        assert (one.incarnation, one.step, one.delivered) == (row["incarnation"], row["step"], row["finished"])
        assert one.merged and one.outer_steps == tuple(steps for _, steps in row["versions"])


def test_states_and_statuses_take_two_percent_of_a_slow_link(monkeypatch):
    """Sixteen learners at eight sites follow eight shards through 10 Mbit/s. Heartbeats take the rest of 5 %."""
    with Shards(8, preset="auto", num_fragments=8, heartbeat_interval_s=300, heartbeat_timeout_s=900) as shards:
        trainers = [Trainer(shards.endpoint, f"site-{number // 2}.learner-{number % 2}") for number in range(16)]
        train_until(lambda: min(n for one in trainers for n in one.versions()) > 2, *trainers)
        diloco.ctl(shards.endpoint, "pause")
        train_until(lambda: not shards.status()["rounds"], *trainers)
        sent = [shards.syncers[0].status()["bytes"]["out"]]
        statuses = shard_status.ask(shards.endpoint, 10, ("", ""), need_all=True)
        sent.append(shards.syncers[0].status()["bytes"]["out"])
        run = run_state.ask(shards.endpoint, 10, ("", ""), need_all=True)
        sent.append(shards.syncers[0].status()["bytes"]["out"])
        details = run_state.ask(shards.endpoint, 10, ("", ""), need_all=True, in_detail=True)
        sent.append(shards.syncers[0].status()["bytes"]["out"])
        for one in trainers:
            one.opt.close(flush_s=0)
    status_bytes, state_bytes, detail_bytes = (
        after - before + 1000 for before, after in pairwise(sent)
    )  # with the handshake
    assert 1000 < state_bytes < status_bytes < len(json.dumps(statuses[0].status)) / 3
    run.first = details.first = run.first._replace(sites=(SiteState(),) * 8)
    clock, asked = SimpleNamespace(now=0.0), []
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(run_state, "ask", lambda *_, known, **__: asked.append((8 - len(known)) * state_bytes) or run)
    monkeypatch.setattr(
        shard_status, "ask", lambda *_, known, **__: asked.append((8 - len(known)) * status_bytes) or statuses
    )

    def bytes_per_s(reuse_s, longest_pause_s, *, shows_status=False):
        poller, clock.now = polling.Poller(shards.endpoint, ("", ""), is_distant=True), 0.0
        status_at = 0.0
        asked.clear()
        while clock.now < 3600:
            poller.ask(1.0, reuse_s)
            if shows_status and clock.now >= status_at:
                poller.statuses(run, 1.0, of_all=False)
                status_at = clock.now + poller.status_pause_s
            clock.now += min(poller.pause_s, longest_pause_s)
        return sum(asked) / clock.now

    launcher, watchdog = bytes_per_s(REUSE_S, QUIET_S / 3, shows_status=True), bytes_per_s(60.0, 225.0)
    launcher += 8 * detail_bytes / polling.pause_after(details)
    assert 8 * launcher + 16 * watchdog < 0.02 * 10e6 / 8
