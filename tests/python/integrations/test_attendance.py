"""Which epochs a site's first learner has missed, across its restarts and launches."""

import math
from types import SimpleNamespace

import pytest

from diloco._loop.attendance import Attendance
from diloco._loop.first_learner import FirstLearner


class Site:
    def __init__(self, folder, monkeypatch):
        self.warnings, self._monkeypatch = [], monkeypatch
        (folder / ".scripts").mkdir()
        monkeypatch.setenv("DILOCO_LEARNER_DIR", str(folder / "learners/any"))

    def start(self, epoch, stage="first", learner=0, trained=1):
        self._monkeypatch.setenv("DILOCO_SHARE", f"{learner}/2")
        handle = SimpleNamespace(
            ranks=SimpleNamespace(rank=0, of_leader=lambda ask: ask()),
            has_trained_before=trained,
            warn=lambda code, _: self.warnings.append(code),
        )
        return Attendance(handle, stage, int(epoch), epoch)

    def train(self, *epochs, **options):
        attendance = self.start(epochs[0], **options)
        for epoch in epochs:
            attendance.enter(epoch), attendance.after_step(epoch)
        return attendance


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Site(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("incarnations", "warnings"),
    [
        ([(0, 1, 2, 3)], 0),
        ([(0, 2, 4)], 1),
        ([(0, 1), (2, 2), (3,)], 0),
        ([(0, 1), (3,)], 1),
        ([(0, 1, 2), (1, 2, 3)], 0),
        ([(0,), (1,), (2,)], 1),  # The second was killed in the evaluation that it owed.
        ([(5, 6)], 0),  # A run of 0.3.0 has no record.
    ],
)
def test_a_whole_epoch_without_the_first_learner_is_named_once(site, incarnations, warnings):
    for epochs in incarnations:
        site.train(*epochs)
    assert site.warnings == ["epochs-missed"] * warnings


@pytest.mark.parametrize(("back_at", "warnings"), [(0.9, 0), (1.04, 0), (1.3, 1), (2.3, 1)])
def test_an_evaluation_that_a_restart_has_delayed_is_named(site, back_at, warnings):
    site.train(0)
    site.start(back_at, learner=1), site.start(back_at)
    assert len(site.warnings) == warnings


@pytest.mark.parametrize(("run_at", "warnings"), [(1.3, 0), (1.7, 1)])
def test_a_step_that_ends_late_in_the_next_epoch_is_named(site, run_at, warnings):
    site.train(0).after_step(run_at)
    assert len(site.warnings) == warnings


def test_an_evaluation_is_owed_until_a_batch_has_followed_it(site):
    site.train(0)
    assert not site.start(0).owes_evaluation and not site.start(1, learner=1).owes_evaluation
    assert not site.train(1).owes_evaluation and site.start(1).owes_evaluation
    site.train(1, 1)
    assert not site.start(1).owes_evaluation


@pytest.mark.parametrize("epochs", [1.98, 2, 2.02])
def test_a_launch_that_continues_a_finished_one_owes_nothing(site, epochs):
    site.train(0, 1).end(epochs)
    assert not site.start(2).owes_evaluation and not site.warnings


def test_a_run_that_ends_during_a_long_evaluation_is_noticed(site):
    site.train(0).end(3)
    assert site.warnings


def test_a_first_learner_that_is_late_for_a_new_stage_is_noticed(site):
    site.train(7)
    site.train(0, 2, stage="second", learner=1)
    assert not site.warnings
    site.start(2, stage="second")
    assert site.warnings


def test_a_site_that_joins_late_is_told(site):
    site.start(2, learner=1, trained=0), site.start(2, trained=0)
    assert site.warnings == ["epochs-missed"]


@pytest.mark.parametrize(("announced", "waits"), [(0, True), (math.inf, False)])
def test_a_restart_is_not_awaited_if_the_first_learner_needs_no_epochs(site, monkeypatch, announced, waits):
    monkeypatch.setenv("DILOCO_SHARE", "0/2")
    FirstLearner().announce(announced)
    FirstLearner()
    monkeypatch.setenv("DILOCO_SHARE", "1/2")
    other, pauses = FirstLearner(), []
    ranks = SimpleNamespace(of_leader=lambda ask: ask(), gather=lambda _: pauses.append(1) or [True])
    for epoch in (1, 1.5):
        other.wait_if_ahead(epoch, SimpleNamespace(ranks=ranks, donate=bool))
    assert bool(pauses) == waits


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_site_that_joins_late_is_not_told_of_the_epochs_before_it(site, monkeypatch, is_joined):
    monkeypatch.setattr("diloco._loop.attendance.this_launch", lambda: SimpleNamespace(is_joined=is_joined))
    site.train(3, 4, trained=0)
    assert len(site.warnings) == (not is_joined)
