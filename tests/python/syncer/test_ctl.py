"""Orders to a running syncer (`diloco ctl`), and learners that leave in order, on real processes."""

from __future__ import annotations

import signal
import sys
from typing import Any

import pytest
from launch import run_program
from light import FIRST, start_light

import diloco
from diloco._lab.testing import Keys, SyncerProcess
from diloco.cli.ctl import give

# The work of a learner that has missed rounds is kept, however many steps it makes meanwhile.
KEEPS_ALL = {"sync_every": 30, "max_carry_steps": 10**6}


def command(syncer: SyncerProcess, order: str, *what: str) -> int:
    """`diloco ctl`, without the time that a program takes to start."""
    return give(order, list(what), syncer.endpoint, timeout_s=30.0)


def orders(syncer: SyncerProcess) -> list[dict[str, Any]]:
    return [event for event in syncer.events if event["event"] == "ctl"]


def test_settings_change_while_the_run_goes_on(run, capsys):
    syncer = run.syncer()
    learners = [run.learner(syncer, name, seed=i) for i, name in enumerate("ab")]
    syncer.wait_merges("a", 2, start=0)
    argv = [sys.executable, "-m", "diloco", "ctl", "set", "outer_lr=0.5", "grace=none", "--syncer", syncer.endpoint]
    done = run_program(*argv, cold=True, timeout_s=90)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "grace = none (was auto), outer_lr = 0.5 (was 1)\n"
    told = diloco.status(syncer.endpoint)["settings"]
    assert (told["outer_lr"], told["grace"]) == ("0.5", "none")
    syncer.wait_for("ctl")
    syncer.wait_merges("a", 8)  # rounds that had their window already
    start = syncer.mark()
    syncer.wait_merges("a", 4, start=start)
    reasons = {event["reason"] for event in syncer.events[start:] if event["event"] == "merge"}
    assert reasons <= {"all_present", "no_grace"}

    assert command(syncer, "set", "min_quorum=1000") == 2
    assert "min_quorum must be at most max_learners (256), got 1000" in capsys.readouterr().err
    assert command(syncer, "set", "outer_lr") == 2
    assert command(syncer, "faster") == 2
    assert [event["settings"] for event in orders(syncer)] == [{"grace": "none", "outer_lr": "0.5"}]
    run.end(syncer, *learners)


def test_merging_is_paused_and_goes_on(run):
    syncer = run.syncer()
    one = run.learner(syncer, "a")
    syncer.wait_merges("a", 2, start=0)
    assert "paused" in diloco.ctl(syncer.endpoint, "pause")
    while syncer.status()["rounds"]:
        one.steps(1)
    merged = syncer.status()["rounds_merged"]
    one.steps(40)
    status = syncer.status()
    assert (status["rounds_merged"], status["paused"]) == (merged, True)
    assert "paused" in status["waiting"]
    diloco.ctl(syncer.endpoint, "resume")
    syncer.wait_merges("a", 4)
    run.end(syncer, one)


def test_an_order_is_done_once_and_its_id_is_its_own(run):
    """Wire case 73."""
    syncer = run.syncer()
    assert diloco.ctl(syncer.endpoint, outer_lr=0.5, order_id="x") == "outer_lr = 0.5 (was 1)"
    diloco.ctl(syncer.endpoint, outer_lr=0.7)
    assert diloco.ctl(syncer.endpoint, outer_lr=0.5, order_id="x") == "outer_lr = 0.5 (was 1)"
    assert syncer.status()["settings"]["outer_lr"] == "0.7"
    with pytest.raises(ValueError, match="the id 'x' was already used for a different command"):
        diloco.ctl(syncer.endpoint, outer_lr=0.9, order_id="x")
    with pytest.raises(TypeError, match="did you mean outer_lr"):
        diloco.ctl(syncer.endpoint, outer_lrr=0.9)
    syncer.stop()  # all its events have been read
    assert len(orders(syncer)) == 2


def test_a_drained_learner_brings_all_its_work_and_ends(run):
    """`diloco ctl drain`: every token of it is merged, and the program ends with status 0."""
    syncer = run.syncer(**KEEPS_ALL)
    stays, leaves = (run.learner(syncer, name, seed=i) for i, name in enumerate("ab"))
    syncer.wait_merges("b", 2, start=0)
    leaves.steps(7)
    assert command(syncer, "drain", "b") == 0
    assert leaves.wait() == 0, leaves.tail()
    assert syncer.wait_for("leave")["why"] == "said goodbye"
    assert command(syncer, "drain", "b") == 2
    syncer.wait_merges("a", 8)  # each fragment at least once more
    incarnations = run.end(syncer, stays)["learners"]["b"]["incarnations"]
    assert incarnations[0]["merged"] == incarnations[0]["processed"] > 0, incarnations
    assert "[order-refused]" not in "".join(syncer.stderr_lines)


def test_sigterm_in_mid_window_loses_no_token(run, program):
    """F082, F099: the last windows of two learners that end at different steps; nobody is left to open a round."""
    syncer = run.syncer(**KEEPS_ALL)
    code = """
import sys, diloco, torch
from tiny_learner import Task, make_model, loss_of, say
diloco.leave_on_sigterm(10.0)
model, task = make_model(32, 2, 0), Task(int(sys.argv[3]), 8)
opt = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, syncer=sys.argv[1],
                             learner_id=sys.argv[2], ledger_dir=sys.argv[4], tokens=lambda: 8)
for step in range(1, 10**9):
    opt.zero_grad(); loss_of(model, task.sample()).backward(); opt.step()
    if step % 5 == 0: say("step", step=step)
"""
    learners = [
        program(syncer.endpoint, name, seed, run.ledgers, code=code, name=name) for seed, name in enumerate("ab")
    ]
    for name in "ab":
        syncer.wait_merges(name, 2, start=0)
    for one in learners:
        one.terminate()
        assert one.wait() == -signal.SIGTERM, one.tail()
    ledger = run.end(syncer)["ledger"]
    assert ledger["merged"] + sum(ledger["discarded"].values()) == ledger["processed"] > 0, ledger
    assert ledger["merged"] == ledger["processed"], ledger


@pytest.mark.netns
def test_orders_are_taken_from_loopback_only(run, host, link):
    here, there = host("syncer"), host("other")
    syncer = run.syncer(bind="0.0.0.0:0", insecure=True, place=here)
    address = f"{link(there, here).address(here)}:{syncer.port}"
    with pytest.raises(ValueError, match="accepts control commands only from its own machine"):
        there.call(lambda: diloco.ctl(address, outer_lr=0.7, timeout_s=30))
    told = here.call(lambda: diloco.ctl(f"127.0.0.1:{syncer.port}", outer_lr=0.5, timeout_s=30))
    assert told == "outer_lr = 0.5 (was 1)"


@pytest.mark.netns
def test_from_another_host_orders_need_the_operators_key(run, host, link, tmp_path):
    keys, here, there = Keys(tmp_path, "a", "boss"), host("syncer"), host("other")
    keys.allow_list.write_text(keys.allow_list.read_text().replace(" boss", " @operator"))
    syncer = run.syncer(bind="0.0.0.0:0", keys=keys, place=here)
    address = f"{link(there, here).address(here)}:{syncer.port}"
    with pytest.raises(ValueError, match="accepts control commands only from"):
        there.call(lambda: diloco.ctl(address, outer_lr=0.7, timeout_s=30, **keys.files("a")))
    told = there.call(lambda: diloco.ctl(address, outer_lr=0.5, timeout_s=30, **keys.files("boss")))
    assert told == "outer_lr = 0.5 (was 1)"


def test_orders_outlive_the_syncer_until_it_is_started_with_another_value(syncer, process, tmp_path):
    def start(**settings: Any) -> SyncerProcess:
        return syncer(options=["--state-dir", str(tmp_path)], durability="merge", sync_every=4, **settings)

    def at_start(says: str = "", **settings: Any) -> tuple[str, str]:
        with start(**settings) as server:
            server.wait_for("ctl")  # the tape of each incarnation explains its merges
            server.wait_line(says)
            told = server.status()["settings"]
        return told["outer_lr"], told["grace"]

    first = start(outer_lr=0.9)
    start_light(process, first.endpoint)
    assert command(first, "set", "outer_lr=0.5", "grace_gamma=0.5") == 0
    assert command(first, "set", "grace=fixed", "grace_s=2", "max_norm_ratio=9000") == 0
    first.wait_merges(FIRST, 16)
    first.kill()
    assert at_start(outer_lr=0.9) == at_start(outer_lr=0.9) == ("0.5", "fixed")
    assert at_start(outer_lr=0.9, grace="none") == ("0.5", "none")  # grace_s no longer fits
    assert at_start("the stored `diloco ctl set outer_lr=0.5` no longer applies", outer_lr=0.7) == ("0.7", "auto")
    assert at_start(outer_lr=0.9) == ("0.9", "auto")


def test_an_order_is_stored_although_no_merge_follows(syncer, process, tmp_path):
    first = syncer(options=["--state-dir", str(tmp_path)])
    assert command(first, "set", "min_quorum=2") == 0
    assert first.stop() == 0
    assert process(first.restart).status()["settings"]["min_quorum"] == "2"
