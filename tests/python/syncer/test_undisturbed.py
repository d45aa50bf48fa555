"""A run with a fault against the same run without it. In lockstep every version is determined, so the checksums in the
event logs can be compared."""

from __future__ import annotations

import ctypes
import itertools
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from light import events_of
from toys import LOCKSTEP, loss_of, small_model, train_step

import diloco
from diloco._tools.replay.replay import replay
from diloco.audit import read_events

SIGNALS = (signal.SIGUSR1, signal.SIGCHLD, signal.SIGWINCH)
H = LOCKSTEP["sync_every"]
SETTINGS = LOCKSTEP | {"min_quorum": 1, "heartbeat_timeout_s": 60}
SETTINGS |= {"outer_optimizer": "nesterov", "outer_lr": 0.3, "outer_momentum": 0.9}


class Trainer:
    """A learner without a state of its own: plain SGD, and the round decides the data."""

    def __init__(self, endpoint: str) -> None:
        self.model = small_model()
        inner = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.opt = diloco.DiLoCoOptimizer(inner, self.model, endpoint, tokens=lambda: 16, join_timeout_s=90)

    def train(self, first: int, end: int) -> float:
        """Rounds [first, end); the held-out loss after them."""
        for step in range(first * H, end * H):
            train_step(self.model, self.opt, step)
        return sum(loss_of(self.model, -batch).item() for batch in range(1, 9))

    def __enter__(self) -> Trainer:
        return self

    def __exit__(self, *_: object) -> None:
        self.opt.close()


def versions(events) -> list[tuple[str, str]]:
    return [(event["theta"], event["outer_state"]) for event in events if event["event"] == "merge"]


def finish(server, first: int, end: int, endpoint: str = "") -> list[tuple[str, str]]:
    """Trains these rounds and ends the syncer; the versions that it has made."""
    with Trainer(endpoint or server.endpoint) as trainer:
        trainer.train(first, end)
    assert server.stop() == 0
    return versions(server.events)


def storing(syncer, folder: Path):
    options = ["--state-dir", str(folder), "--capture", f"{folder}-capture"]
    return syncer(options=options, durability="merge", **SETTINGS)


def test_a_restart_from_each_stored_state_goes_on_and_replays_to_the_bit(syncer, tmp_path, sized):
    """Wire case 68, F129."""
    states, further = sized("states", 6, 200), 4
    whole = storing(syncer, tmp_path / "whole")
    with Trainer(whole.endpoint) as trainer:
        for cut in range(states):
            shutil.copytree(tmp_path / "whole", tmp_path / str(cut))
            trainer.train(cut, cut + 1)
        trainer.train(states, states + further)
    whole.stop()

    def restart(cut: int) -> None:
        with storing(syncer, tmp_path / str(cut)) as again:
            assert finish(again, cut, cut + further) == versions(whole.events)[cut : cut + further], cut
        report, _ = replay(again.events, str(tmp_path / f"{cut}-capture"))
        assert (report["versions"], report["trouble"]) == (1 + further, None), cut

    with ThreadPoolExecutor(10) as pool:  # each waits 3 s for learners with newer weights
        list(pool.map(restart, range(states)))


@pytest.mark.parametrize("stored", [10, 40])
def test_a_manifest_120_rounds_old_loses_no_progress(syncer, process, tmp_path, stored):
    """The weights come from the learner's anchor. The momentum has to build up again, which costs the progress of
    1 / (1 - 0.9) rounds. Taken as it was stored in round 10, it raised the loss by 84 %."""
    killed = stored + 120
    marks = range(killed, killed + 60, 10)
    with Trainer(syncer(**SETTINGS).endpoint) as trainer:
        trainer.train(0, killed)
        undisturbed = [trainer.train(at, at + 10) for at in marks]
    old = storing(syncer, tmp_path / "state")
    with Trainer(old.endpoint) as trainer:
        at_the_manifest = trainer.train(0, stored)
        shutil.copytree(tmp_path / "state", tmp_path / "old")
        trainer.train(stored, killed)
        old.kill()
        new = process(old.restart, options=["--state-dir", str(tmp_path / "old")])
        new.wait_line(f"has version 1.{killed}, newer than the stored 1.{stored}")
        assert new.wait_for("init")["theta"] == versions(old.events)[-1][0]
        curve = [trainer.train(at, at + 10) for at in marks]
    assert curve == pytest.approx(undisturbed, rel=0.04)
    assert curve == sorted(curve, reverse=True)
    assert at_the_manifest > 1.2 * undisturbed[0]  # going back there would show


def test_an_answer_that_is_lost_is_not_applied_twice(syncer, tap):
    """F059: the connection breaks after the merge, before the learner has heard of it."""
    server = syncer(**SETTINGS)
    relay = tap(server)
    with Trainer(relay.endpoint) as trainer, ThreadPoolExecutor(1) as pool:
        trainer.train(0, 2)
        answer = relay.hold("down", "begin")
        pool.submit(lambda: answer.wait().cut())
        trainer.train(2, 6)
    server.stop()
    assert len(events_of(server, "join")) > 1
    assert versions(server.events) == finish(syncer(**SETTINGS), 0, 6)


@pytest.mark.netns
def test_loss_delay_and_reordering_change_no_bit(syncer, host, link, sized):
    """Wire case 59: 5 % loss, 200 ms there and back."""
    rounds, here, there = sized("rounds", 4, 100), host("syncer"), host("learner")
    cable = link(there, here, delay_ms=100, loss=0.05, reorder=0.05)
    server = syncer(bind="0.0.0.0:0", insecure=True, place=here, **SETTINGS)
    made = there.call(lambda: finish(server, 0, rounds, f"{cable.address(here)}:{server.port}"))
    assert len(made) == rounds
    assert made == finish(syncer(**SETTINGS), 0, rounds)


def test_signals_to_every_thread_change_no_bit(syncer, cleanup, tmp_path, sized, record_property):
    """F073. Learner and syncer are in this process, whose handler makes signals interrupt their system calls."""
    rounds, done, caught = sized("rounds", 60, 5000), threading.Event(), []
    expected = finish(syncer(**SETTINGS), 0, rounds)
    for number in SIGNALS:
        cleanup.callback(signal.signal, number, signal.signal(number, lambda number, _: caught.append(number)))
    cleanup.callback(signal.pthread_sigmask, signal.SIG_SETMASK, signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS))
    others = set(os.listdir("/proc/self/task")) - {str(os.getpid())}
    tgkill, numbers = ctypes.CDLL(None).tgkill, itertools.cycle(SIGNALS)

    def rain() -> None:
        while not done.wait(0.002):
            number = next(numbers)  # If it changed from thread to thread, each might always get the same one.
            for thread in set(os.listdir("/proc/self/task")) - others:
                tgkill(os.getpid(), int(thread), number)

    cleanup.enter_context(ThreadPoolExecutor(1)).submit(rain)
    cleanup.callback(done.set)
    log = tmp_path / "events.jsonl"
    with diloco.Syncer(event_log=log, state_dir=tmp_path, **SETTINGS) as server, Trainer(server.endpoint) as trainer:
        trainer.train(0, rounds)
        assert server.status()["storage"]["failures"] == 0
    events, _ = read_events([log])
    record_property("signals handled", len(caught))
    assert set(caught) == set(SIGNALS) and versions(events) == expected
    assert sum(event["event"] == "join" for event in events) == 1


def test_the_program_outlives_signals_that_are_not_meant_for_it(syncer):
    """F073. Being stopped and continued is what a debugger does."""
    server = syncer(**SETTINGS)
    with Trainer(server.endpoint) as trainer:
        for at in range(10):
            for number in (*SIGNALS, signal.SIGSTOP, signal.SIGCONT):
                os.kill(server.pid, number)
            trainer.train(at, at + 1)
    assert server.stop() == 0
    assert versions(server.events) == finish(syncer(**SETTINGS), 0, 10)
