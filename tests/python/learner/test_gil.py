"""A C function that does not let go of the interpreter lock stops Python, and nothing of ours: heartbeats go on."""

from __future__ import annotations

import ctypes
import itertools
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from tiny_learner import TinyLearner
from toys import QUICK, Pair, train_step

import diloco
from diloco._lab.testing import SyncerProcess

HELD_S = 5
SILENCE = {"heartbeat_interval_s": 0.2, "heartbeat_timeout_s": HELD_S / 2}


def hold_the_lock() -> None:
    """sleep() through PyDLL, which keeps the lock, for HELD_S; checks that no other Python thread ran meanwhile."""
    turns = [time.monotonic()]
    ended = threading.Event()

    def note_turns() -> None:
        while not ended.wait(0.001):
            turns.append(time.monotonic())
        turns.append(time.monotonic())

    witness = threading.Thread(target=note_turns)
    witness.start()
    assert ctypes.PyDLL(None).sleep(HELD_S) == 0
    ended.set()
    witness.join()
    assert max(later - earlier for earlier, later in itertools.pairwise(turns)) >= HELD_S


def lines(syncer: SyncerProcess, event: str) -> list[dict[str, Any]]:
    return [line for line in syncer.events if line["event"] == event]


def test_a_learner_that_holds_the_lock_is_not_taken_for_dead(syncer: Callable[..., SyncerProcess]) -> None:
    running = syncer(**QUICK | SILENCE)
    pair = Pair(running.endpoint, lambda parameters: torch.optim.SGD(parameters, lr=0.1))
    with pair.opt:
        train_step(pair.model, pair.opt, 0)
        incarnation = pair.opt.learner.incarnation
        start = time.monotonic()
        hold_the_lock()
        assert time.monotonic() - start >= HELD_S
        (seen,) = running.status()["learners"]
        assert (seen["id"], seen["incarnation"]) == (pair.opt.learner.learner_id, incarnation)
        for step in range(1, 9):
            train_step(pair.model, pair.opt, step)
        assert pair.opt.stats()["reconnects"] == 0
        assert pair.opt.learner.incarnation == incarnation
        assert lines(running, "leave") == []


def test_an_embedded_syncer_serves_on_while_its_process_holds_the_lock(learner: Callable[..., TinyLearner]) -> None:
    with diloco.Syncer(**QUICK | SILENCE) as embedded:
        other = learner(embedded.endpoint, "other", step_time_s=0.05)
        other.steps(5)
        before = embedded.status()["rounds_merged"]
        hold_the_lock()
        # 20 steps a second, a round every 2: what was merged since can only have been merged during the hold.
        assert embedded.status()["rounds_merged"] - before >= 20
        other.steps(5)
        assert other.finish()["stats"]["reconnects"] == 0
