"""`diloco snapshot` of a run that goes on, and runs that begin from one."""

from __future__ import annotations

import functools
import os
import shutil
import signal
import threading
from contextlib import closing
from pathlib import Path

import pytest
import torch
from recovering import Trainer, assert_equal, meanwhile
from safetensors.torch import load_file
from toys import LOCKSTEP, snapshot
from typer.testing import CliRunner

import diloco
from diloco._checkpoint.client import Client
from diloco._model.state.serialise import unpack
from diloco.cli import app
from diloco.cli.export import run_export
from diloco.cli.replay import run_replay as replay
from diloco.cli.snapshot import run_snapshot

SETTINGS = {
    "preset": "none",
    "sync_every": 4,
    "num_fragments": 2,
    "outer_optimizer": "nesterov",
    "outer_lr": 0.5,
    "outer_momentum": 0.3,
}


def take(live, folder, *steps, **options):
    return meanwhile(lambda: diloco.snapshot(live.endpoint, folder, **options), *steps)


@pytest.fixture(scope="module")
def of_four(tmp_path_factory):
    """A snapshot of learners a to d, and the moments that each had after each of its steps."""
    folder = tmp_path_factory.mktemp("of_four") / "snapshot"
    history = {}
    with diloco.Syncer(**SETTINGS, shutdown_s=0.1) as live:
        four = {name: Trainer(live, name) for name in "abcd"}
        for number, one in enumerate(four.values()):
            one.recover()
            one.data.at = 1000 * number

        def step():
            for name, one in four.items():
                one.step()
                history[name, one.opt.stats()["steps"]] = one.moments()

        while live.status()["rounds_merged"] < 10:
            step()
        index = take(live, folder, step)
        for one in four.values():
            one.opt.close()
    assert (list(index["learners"]), index["missing"]) == (list("abcd"), {})
    return folder, history


@pytest.mark.parametrize("names", ["bd", "abcdef"])
def test_a_run_begins_from_it_with_any_number_of_learners(of_four, syncer, trainer, tmp_path, names):
    """F123, F126, F127; and its replay is exact."""
    folder, history = of_four
    files = {file: file.read_bytes() for file in folder.iterdir()}
    log, capture = tmp_path / "events.jsonl", tmp_path / "capture"
    live = syncer(options=["--from-snapshot", str(folder), "--capture", str(capture)], event_log=log, **SETTINGS)
    assert run_export(str(folder), tmp_path / "model.safetensors", 1.0, None, None) == 0
    for name in names:
        one = trainer(live, name)
        if name == names[0]:
            assert_equal(one.opt.learner.anchor_state_dict(), load_file(tmp_path / "model.safetensors"))
        found = one.recover(snapshot=folder)
        known = name in "abcd"
        assert (found.source, found.learners) == ("snapshot", (name if known else "a",))
        assert_equal(one.moments(), history[found.learners[0], found.step])
        assert one.scheduler.last_epoch == one.opt.stats()["total_steps"] == found.step
        assert one.opt.param_groups[0]["lr"] == pytest.approx(0.01 * Trainer.DECAY**found.step)
        assert one.data.at == (1000 * "abcd".index(name) + found.step if known else 0)
        one.train_until_merged()
        one.opt.close()
    assert live.stop() == 0
    assert replay([log], capture, 1, None, None, None, None) == 0
    assert files == {file: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize("direction", ["up", "down"])
def test_work_in_a_channel_at_the_cut_counts_exactly_once(syncer, tap, trainer, tmp_path, direction):
    """Alone and with outer SGD of lr 1, a learner's weights are those of training without a syncer."""
    plain = {"sync_every": 4, "num_fragments": 1, "outer_optimizer": "sgd", "outer_lr": 1, "max_carry_steps": 10**6}
    live = syncer(**plain)
    relay = tap(live)
    a = trainer(relay, "a")
    a.recover()
    a.train_until_merged()
    weights = {}

    def step():
        a.step()
        weights[a.opt.stats()["steps"]] = snapshot(a.model)

    frozen = [meanwhile(relay.hold(direction, "chunk").wait, step)]

    def release_after_the_cut():
        if frozen and a.opt.learner._runtime.donor.kept:
            frozen.pop().release()

    entry = take(live, tmp_path / "s", step, release_after_the_cut)["learners"]["a"]
    [(settled, sent)] = unpack(tmp_path / "s" / next(iter(entry["files"])))["fragments"]
    assert sent and (entry["merged_to"][0] > settled) == (direction == "down")
    again = trainer(syncer(options=["--from-snapshot", str(tmp_path / "s")], **plain), "a")
    found = again.recover(snapshot=tmp_path / "s")
    torch.testing.assert_close(snapshot(again.model), weights[found.step], rtol=0, atol=1e-6)


@pytest.mark.parametrize("phase", range(4))
def test_in_lockstep_the_run_from_a_snapshot_is_the_run_that_went_on(syncer, trainer, tmp_path, phase):
    """With outer momentum, moments, schedule and data, at whichever step of a round the cut falls."""
    settings = LOCKSTEP | SETTINGS | {"min_quorum": 1, "num_fragments": 1}
    live = syncer(**settings)
    a = trainer(live, "a")
    a.recover()
    a.train_until_merged()
    for _ in range(phase):
        a.step()

    def step_once_the_cut_is_known():
        if live.status()["snapshot"]["held"]:
            a.step()

    take(live, tmp_path / "s", step_once_the_cut_is_known)
    again = trainer(syncer(options=["--from-snapshot", str(tmp_path / "s")], **settings), "a")
    again.recover(snapshot=tmp_path / "s")
    end = a.data.at + 12
    for one in (a, again):
        while one.data.at < end:
            one.step()
    torch.testing.assert_close(snapshot(again.model), snapshot(a.model), rtol=0, atol=1e-5)


def test_the_same_command_lines_later_do_not_go_back_to_it(of_four, run, trainer, tmp_path, caplog):
    folder, _ = of_four
    options = ["--from-snapshot", str(folder), "--state-dir", str(tmp_path / "state")]
    old = run.syncer(options=options, durability="merge", **SETTINGS)
    a = trainer(old, "a")
    first = a.recover(snapshot=folder)
    a.train_until_merged()
    late = trainer(old, "late")
    assert meanwhile(lambda: late.recover(snapshot=folder), a.step).source == "donor"
    late.opt.close()
    a.opt.close()

    def later_incarnation(live):
        again = trainer(live, "a")
        assert again.recover(snapshot=folder) == first
        assert again.data.at == first.step
        assert_equal(snapshot(again.model), again.opt.learner.anchor_state_dict())  # its work is not put back again
        again.opt.close()

    later_incarnation(old)
    assert "did not start from snapshot" not in caplog.text
    old.kill()
    new = run.restart(old)
    assert "[snapshot-unused]" in new.wait_line("is not used: the run in")
    later_incarnation(new)
    assert f"the syncer did not start from snapshot '{folder}'" in caplog.text
    assert "[state-not-restored]" in caplog.text
    assert caplog.text.count(f"state is that of 'a' at step {first.step} in snapshot") == 2


def test_a_learner_refuses_a_snapshot_that_the_run_does_not_come_from(of_four, syncer, trainer):
    with pytest.raises(ValueError, match="does not come from snapshot"):
        trainer(syncer(**SETTINGS), "a").recover(snapshot=of_four[0])


def test_a_learner_may_start_before_its_syncer(of_four, run, trainer):
    old = run.syncer(options=["--from-snapshot", str(of_four[0])], **SETTINGS)
    old.kill()
    a = trainer(old, "a")
    run.restart(old)
    assert a.recover(snapshot=of_four[0]).source == "snapshot"


def test_a_flipped_bit_in_any_file_is_found(of_four, syncer, trainer, tmp_path):
    folder = shutil.copytree(of_four[0], tmp_path / "copy")
    live = syncer(options=["--from-snapshot", str(folder)], **SETTINGS)
    four = [trainer(live, name) for name in "abcd"]
    for file in folder.iterdir():
        whole = file.read_bytes()
        if file.name.startswith(("manifest", "fragment")):
            load = functools.partial(diloco.Syncer, from_snapshot=folder, **SETTINGS)
        else:
            owner = int(file.name.split("-")[1]) if file.name.startswith("learner") else 0
            load = functools.partial(four[owner].recover, snapshot=folder)
        for at in range(0, len(whole), len(whole) // 16):
            file.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
            with pytest.raises((OSError, ValueError), match=r"damaged|no state that is whole|no snapshot"):
                load()
        file.write_bytes(whole)
    assert not any(one.opt.state for one in four)


def test_a_learner_that_does_not_answer_is_named_and_the_copies_are_given_back(run, trainer, tmp_path, capsys):
    live = run.syncer()
    a, still = trainer(live, "a"), trainer(live, "still")
    still.train_until_merged()
    a.train_until_merged()
    assert meanwhile(lambda: run_snapshot(live.endpoint, tmp_path / "s", 2.0, None, None), a.step) == 3
    said = capsys.readouterr()
    assert "learner 'still' is not in it (it has sent nothing for 2 s)" in said.err
    assert "4 fragments and 1 learner," in said.out
    while a.opt.learner._runtime.donor.kept or live.status()["snapshot"]["held"]:
        a.step()
    assert meanwhile(lambda: run_snapshot(live.endpoint, tmp_path / "t", 30.0, None, None), a.step, still.step) == 0


def test_the_syncer_hears_of_a_collector_that_waits_for_its_disk(syncer, trainer, tmp_path, monkeypatch):
    def slow_disk(_):
        heard.clear()
        assert heard.wait(100)

    heard, give_credit = threading.Event(), Client._give_credit
    monkeypatch.setattr(Client, "_give_credit", lambda client: give_credit(client) or heard.set())
    trainer(live := syncer(**SETTINGS), "a")
    assert len(diloco.snapshot(live.endpoint, tmp_path / "s", progress=slow_disk, learners="none")["versions"]) == 2


def test_what_fails_leaves_no_folder(syncer, trainer, nobody, tmp_path):
    live = syncer(**SETTINGS)
    target = tmp_path / "snapshots" / "s"
    with pytest.raises(ConnectionError, match="has given out no weights yet"):
        diloco.snapshot(live.endpoint, target)
    trainer(live, "a")
    with closing(Client(live.endpoint, ("", ""), 30.0)) as other:
        other.read("snapshot/index/0")
        with pytest.raises(ConnectionError, match="is still being collected"):
            diloco.snapshot(live.endpoint, target)
    while live.status()["snapshot"]["held"]:
        pass
    with pytest.raises(ConnectionError, match="no syncer answers"):
        diloco.snapshot(live.endpoint, target, progress=lambda _: live.kill())
    assert run_snapshot(nobody, target, 30.0, None, None) == 1
    assert run_snapshot(nobody, tmp_path, 30.0, None, None) == 2
    assert not list(target.parent.iterdir())


@pytest.mark.parametrize("interrupted", [True, False])
def test_no_thread_writes_on_when_the_syncer_stalls_between_two_fragments(syncer, trainer, tmp_path, interrupted):
    live, target = syncer(**SETTINGS), tmp_path / "snapshots" / "s"
    trainer(live, "still").train_until_merged()
    writers = []

    def stall(_):
        writers.append(threading.current_thread())
        live.pause()
        if interrupted:
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()

    with pytest.raises(KeyboardInterrupt) if interrupted else pytest.raises(ConnectionError, match="within 3 s"):
        diloco.snapshot(live.endpoint, target, progress=stall, patience_s=600 if interrupted else 3)
    live.resume()
    assert writers == [threading.current_thread()]
    assert not list(target.parent.iterdir())


def test_sigterm_leaves_no_folder(syncer, trainer, program, tmp_path):
    live, target = syncer(**SETTINGS), tmp_path / "snapshots" / "s"
    trainer(live, "still").train_until_merged()
    command = program("snapshot", live.endpoint, str(target), module="diloco")
    live.wait_for("snapshot")
    assert list(target.parent.iterdir())
    os.kill(command.pid, signal.SIGTERM)
    assert command.wait() == 130
    assert not list(target.parent.iterdir())


def test_a_syncer_refuses_what_is_no_snapshot_of_its_run(of_four, tmp_path):
    with pytest.raises(OSError, match="is no snapshot"):
        diloco.Syncer(preset="none", from_snapshot=tmp_path)
    with pytest.raises(ValueError, match="num_fragments = 2, this syncer has 3"):
        diloco.Syncer(from_snapshot=of_four[0], **SETTINGS | {"num_fragments": 3})
    with pytest.raises(ValueError, match="is a snapshot, which a run would overwrite"):
        diloco.Syncer(state_dir=of_four[0], **SETTINGS)


def test_a_script_recovers_from_a_donor_and_then_from_a_snapshot(syncer, program, tmp_path):
    def start(live, *arguments):
        script = Path(__file__).parents[1] / "support" / "recovering_learner.py"
        return program(*arguments, script=script, env={"DILOCO_SYNCER": live.endpoint})

    live = syncer()
    a = start(live, "a")
    live.wait_merges("a", 2, start=0)
    assert "source='donor'" in start(live, "b").wait_line("Recovery", stream="stdout")
    for name in ("snap.partial-1", "snap.partial-mine"):
        (tmp_path / name).mkdir()
    assert CliRunner().invoke(app, ["snapshot", live.endpoint, str(tmp_path / "snap")]).exit_code == 0
    assert [left.name for left in tmp_path.glob("snap.*")] == ["snap.partial-mine"]
    a.kill()
    live = syncer(options=["--from-snapshot", str(tmp_path / "snap")])
    assert "source='snapshot'" in start(live, "a", tmp_path / "snap").wait_line("Recovery", stream="stdout")


@pytest.mark.parametrize("names", ["bd", "abcd"])
def test_learners_of_the_snapshot_that_do_not_come_back_are_named(of_four, syncer, trainer, caplog, names):
    live = syncer(options=["--from-snapshot", str(of_four[0])], **SETTINGS)
    learners = [trainer(live, name) for name in names]
    learners[0].recover(snapshot=of_four[0])
    learners[0].opt.close()
    assert ("this run lacks" in caplog.text) == ("[learners-missing]" in caplog.text) == (names == "bd")
    assert (f"this run lacks 2 learners of snapshot '{of_four[0]}': 'a', 'c'." in caplog.text) == (names == "bd")
