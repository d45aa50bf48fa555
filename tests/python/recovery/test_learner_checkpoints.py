"""What a launched learner stores, and what its next incarnation gets back."""

import gc
import os
import shutil
import threading
from pathlib import Path

import pytest
import torch
from described import describe_launch
from recovering import Position, Trainer, assert_equal

from diloco._checkpoint.store import Store
from diloco._learner.recovery import checkpointer
from diloco.learner import runtime_of

RELEASED = Path(__file__).parents[2] / "released"


class Awkward(Position):
    extra = None

    def state_dict(self):
        if isinstance(self.extra, Exception):
            raise self.extra
        return super().state_dict() | {"extra": self.extra}


class Incarnation(Trainer):
    has_own_objects = True

    def __init__(self, run):
        super().__init__(run, "a", join_timeout_s=100)
        self.other, self._closing = Awkward(), runtime_of(self.opt.learner).closing
        own = {"data": self.data, "other": self.other} if self.has_own_objects else {}
        self.first = self.opt.recover(shared={"scheduler": self.scheduler}, own=own).step

    def train(self, steps):
        for _ in range(steps):
            self.other.take()
            self.step()
            self._closing.checkpointer.wait()
        return self

    def die(self):
        self._closing.checkpointer = None
        self.opt.close(finish=True)


@pytest.fixture
def start(syncer, tmp_path, monkeypatch, cleanup):
    run = syncer(mode="lockstep", sync_every=4)
    describe_launch(monkeypatch, run_dir=str(tmp_path))

    def start():
        cleanup.callback((learner := Incarnation(run)).opt.close)
        return learner

    start.run, start.store = run, Store(tmp_path / "state/learners/a")
    return start


def test_own_objects_outlive_a_kill_whatever_the_file_times_and_damage_gives_the_older_ones(start, caplog):
    start().train(8).opt.close(finish=True)
    start().train(10).die()
    newer, _ = start.store.checkpoints()
    for file in (newer.path, *newer.path.iterdir()):
        os.utime(file, (0, 0))
    learner = start()
    assert learner.data.at == 16
    learner.die()
    newer.objects("own/data")[0].file.write_bytes(b"other")
    assert start().data.at == 8 and "is damaged" in caplog.text


def test_the_step_and_the_schedule_follow_the_merged_steps_although_the_moments_are_older(start):
    start().train(4).die()
    shutil.rmtree(start.store.path)  # The next one begins at step 0 again.
    start().train(8).opt.close(finish=True)
    (killed := start()).train(12).die()
    learner = start()
    assert learner.first == 20 and learner.scheduler.state_dict() == killed.scheduler.state_dict()


@pytest.mark.parametrize("has_own_objects", [False, True])
def test_the_schedule_goes_on_after_a_kill_that_leaves_no_moments(start, has_own_objects, monkeypatch, caplog):
    if not has_own_objects:
        monkeypatch.setattr(Incarnation, "has_own_objects", False)
    for steps in (8, 12):
        (killed := start()).train(steps).die()
    learner = start()
    assert learner.first == 20 and learner.scheduler.state_dict() == killed.scheduler.state_dict()
    assert "starts fresh at step 20" in caplog.text and "[state-not-restored]" not in caplog.text


@pytest.mark.parametrize("extra", [torch.zeros(1 << 19), RuntimeError("not now")], ids=["large", "raises"])
def test_an_object_that_was_once_large_or_has_raised_is_stored_again(start, extra, caplog, monkeypatch):
    for limit in ("_SHARE_OF_TIME", "_BYTES_PER_S"):
        monkeypatch.setattr(checkpointer, limit, float("inf"))
    (learner := start()).other.extra = extra
    learner.train(8).other.extra = None
    learner.train(8).die()
    assert start().other.at == 16
    assert caplog.text.count("[state-not-kept]") == isinstance(extra, Exception)


@pytest.mark.parametrize("steps_between", [0, 1])
def test_own_objects_overtake_a_slow_copy_and_stay_the_newest(start, steps_between):
    learner, disk_is_free = start().train(5), threading.Event()
    saver, moments = learner._closing.checkpointer, learner.moments()
    saver.save_all(after=lambda: disk_is_free.wait(60))
    for _ in range(steps_between):
        learner.step()
    learner.other.take()
    saver.save_own(["other"], wait=True)
    assert saver.holds_a_copy and start.store.checkpoints()[0].names == {"own/other"}
    disk_is_free.set()
    saver.wait()
    learner.die()
    learner = start()
    assert (learner.data.at, learner.other.at) == (5, 6)
    assert_equal(learner.moments(), moments)


def test_a_learner_that_is_dropped_without_close_stores_its_state(start):
    moments = Incarnation(start.run).train(6).moments()
    gc.collect()
    assert_equal(start().moments(), moments)


def test_an_empty_share_variable_counts_as_unset(start, monkeypatch):
    monkeypatch.setenv("DILOCO_SHARE", "")
    (learner := start().train(2)).opt.close()
    assert_equal(start().moments(), learner.moments())


def test_a_compiled_step_is_known_to_have_ended(start):
    learner = start()
    learner.opt.step = torch.compile(learner.opt.step, backend="eager")
    with pytest.raises(ZeroDivisionError), learner.train(2).opt:
        raise ZeroDivisionError
    assert_equal(start().moments(), learner.moments())


def test_a_large_object_is_stored_less_often_and_does_not_hold_the_others_back(start, monkeypatch):
    monkeypatch.setattr(checkpointer, "_BYTES_PER_S", 1)
    (learner := start()).other.extra = torch.zeros(1 << 19)
    learner.train(16).die()
    learner = start()
    assert (learner.data.at, learner.other.at, len(start.store.checkpoints())) == (16, 4, 2)


@pytest.mark.parametrize("error", ["between steps", "in an own object", "in the optimizer", "nan", "inf"])
def test_a_learner_that_fails_stores_its_state_if_that_is_intact(start, error):
    (learner := start().train(4)).opt.close(finish=True)
    moments = learner.moments()
    with pytest.raises(ZeroDivisionError), (learner := start().train(6)).opt:
        if error == "in the optimizer":
            learner.opt.step(lambda: 1 / 0)
        elif error in ("nan", "inf"):
            next(iter(learner.opt.state.values()))["exp_avg"].fill_(float(error))
        else:
            moments, learner.other.extra = learner.moments(), KeyError() if "own" in error else None
        raise ZeroDivisionError
    assert_equal((learner := start()).moments(), moments)
    assert learner.other.at == (10 if error == "between steps" else 8)


@pytest.mark.parametrize("sample", ["recent-1", "checkpoint-2"])
def test_stored_samples_open_and_give_way_to_later_checkpoints(start, sample, caplog):
    """Each is of a learner that closed after 8 steps, and was killed after 10 more."""
    start().train(20).die()
    shutil.rmtree(start.store.path)
    shutil.copytree(RELEASED / sample, start.store.path.parent, dirs_exist_ok=True)
    learner = start()
    assert learner.data.at == 16 and "state-not-restored" not in caplog.text
    assert {int(moments["step"]) for moments in learner.moments().values()} == {8}
    learner.train(4).opt.close(finish=True)
    assert len(start.store.checkpoints()) == 1 and start().data.at == 20
