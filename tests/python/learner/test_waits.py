"""A learner's waits end when the other side stops making progress."""

import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from described import describe_launch
from launched import until
from recovering import Trainer, assert_equal, meanwhile

import diloco
from diloco._base.display import waiting
from diloco._base.patience import WHILE_PROGRESSING_S, Patience
from diloco._checkpoint.manifest import Object
from diloco._learner import joining
from diloco._learner.parts import transfers
from diloco._learner.recovery import from_donor
from diloco._learner.recovery.donor import Donor
from diloco._learner.recovery.load import Replay
from diloco._loop.handle import LearnerHandle
from diloco.learner import runtime_of
from diloco.sim import LearnerSpec, VirtualCluster


def runs_out_at(signs, pace_s=0):
    patience = Patience(30)
    return next(now for now in range(10**4) if not patience.lasts(now, sum(at <= now for at in signs), pace_s))


def test_patience_counts_from_the_last_progress_and_follows_its_pace():
    assert runs_out_at([]) == runs_out_at([31]) == 30
    assert runs_out_at(range(1001)) == 1030
    assert runs_out_at([20, 90]) == 90 + 4 * 70
    assert runs_out_at([], pace_s=90) == 360


def test_a_long_wait_shows_its_bytes_and_the_time_left(monkeypatch):
    said, now = [], 0
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: now))
    line = waiting.WaitLine("weights", said.append)
    for now in range(45):
        line.show(now << 30, 100 << 30)
    assert said == [f"waiting for weights: {at}.0 GiB of about 100.0 GiB, {100 - at}.0 s left" for at in (10, 40)]


def test_the_time_before_the_first_byte_does_not_slow_the_estimate(monkeypatch):
    said, now = [], 0
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: now))
    line = waiting.WaitLine("weights", said.append)
    for now in range(281):
        line.show(max(0, now - 250), 100)
    assert said[-1].endswith(", 70.0 s left")


@pytest.mark.parametrize(("done", "ending"), [(5, " in 10.0 s so far"), (6, " left")])
def test_the_first_half_percent_gives_no_estimate(monkeypatch, done, ending):
    said, times = [], iter([0])
    monkeypatch.setattr(waiting, "time", SimpleNamespace(monotonic=lambda: next(times, 10)))
    waiting.WaitLine("weights", said.append).show(done, 1000)
    assert said[0].endswith(ending)


def filled(value):
    return torch.nn.ParameterList(torch.full((64, 1024), value) for _ in range(8))


@pytest.fixture
def shown_at_once(monkeypatch):
    monkeypatch.setattr(waiting, "_FIRST_S", 0)
    monkeypatch.setattr(waiting, "_EVERY_S", 0.2)


@pytest.mark.usefixtures("shown_at_once")
@pytest.mark.parametrize("waits_in", ["constructor", "recover", "step"])
def test_a_launched_learner_never_trains_on_a_part_of_the_weights(syncer, tap, monkeypatch, caplog, waits_in):
    def join():
        options = {} if waits_in == "constructor" else {"join_timeout_s": 0}
        with diloco.Learner(model := filled(-5.0), cable.endpoint, **options) as learner:
            if waits_in == "recover":
                learner.recover(patience_s=0.01)
            elif waits_in == "step":
                model[0].data += 1
                learner.step()
            return model

    run = syncer(heartbeat_timeout_s=100)
    (first := diloco.Learner(filled(3.0), run.endpoint, join_timeout_s=100)).step()
    first.close(finish=True)
    describe_launch(monkeypatch, is_launched=True)
    monkeypatch.setattr(joining, "RECOVERY_S", 0.01)
    held = (cable := tap(run)).hold("down", "begin")
    with ThreadPoolExecutor(1) as pool:
        joined = pool.submit(join)
        (line := held.wait()).let_pass("down", 1 << 20)
        until(lambda: caplog.text.count("waiting for the run's weights") > 5 or joined.done())
        line.release()
        assert_equal(joined.result().state_dict(), filled(3.0).state_dict())
        assert "[long-wait]" in caplog.text


def test_a_seed_stays_although_its_upload_outlasts_the_default_wait(syncer, tap, monkeypatch):
    def wait_longer(*arguments):
        held.wait().release()
        wait_for_weights(*arguments)

    run, wait_for_weights = syncer(heartbeat_timeout_s=100), joining.wait_for_weights
    monkeypatch.setattr(joining, "wait_for_weights", wait_longer)
    held = (cable := tap(run)).hold("up", "begin")
    diloco.Learner(filled(3.0), cable.endpoint).close()
    run.wait_for("leave")
    with diloco.DiLoCoOptimizer(torch.optim.SGD(model := filled(0.0)), model, run.endpoint, join_timeout_s=100):
        assert_equal(model.state_dict(), filled(3.0).state_dict())


@pytest.mark.usefixtures("shown_at_once")
@pytest.mark.parametrize("unchanged", [False, True])
def test_a_launched_learner_waits_for_a_donor_that_evaluates(syncer, monkeypatch, caplog, cleanup, unchanged):
    def evaluate_and_go_on():
        donor.idle() if caplog.text.count("waiting for a donor's") > 20 else time.sleep(0.01)

    run = syncer(sync_every=4)
    cleanup.callback((donor := Trainer(run, "a")).opt.close)
    donor.recover(), donor.train_until_merged()
    for _ in range(0 if unchanged else 2000):
        donor.idle()
    until(lambda: run.status()["learners"][0]["state"] == "stalled")
    describe_launch(monkeypatch, is_launched=True)
    cleanup.callback((new := Trainer(run, "b")).opt.close)
    if unchanged:
        LearnerHandle(new.opt).follow_run()
    monkeypatch.setattr(from_donor, "RECOVERY_S", 3)
    assert meanwhile(new.recover, evaluate_and_go_on).source == "donor"
    assert_equal(new.moments(), donor.moments())
    assert "[state-arriving]" in caplog.text


def test_a_learner_adopts_while_it_waits_for_a_donor(syncer, monkeypatch, cleanup):
    run = syncer(sync_every=4)
    cleanup.callback((donor := Trainer(run, "a")).opt.close)
    donor.recover(), donor.train_until_merged()
    cleanup.callback((new := Trainer(run, "b", join_timeout_s=100)).opt.close)
    native, answer = runtime_of(new.opt.learner).session.native, Donor.answer
    enough = native.stats()["adoptions"] + 2 * len(native.stats()["versions"])
    monkeypatch.setattr(Donor, "answer", lambda *call: native.stats()["adoptions"] > enough and answer(*call))
    assert meanwhile(new.recover, donor.step).source == "donor"


@pytest.fixture
def stopped_run(syncer, monkeypatch, tmp_path):
    """Learner "a" has left it, and has stored its state."""
    run = syncer(sync_every=4)
    describe_launch(monkeypatch, is_launched=True, run_dir=str(tmp_path))
    old = Trainer(run, "a")
    old.recover(), old.train_until_merged(), old.opt.close(finish=True)
    describe_launch(monkeypatch, run_dir="")
    return run


@pytest.mark.usefixtures("shown_at_once")
def test_a_learner_without_state_waits_for_one_that_is_starting(stopped_run, monkeypatch, tmp_path, caplog, cleanup):
    def start_late():
        heir.idle() if caplog.text.count("waiting for a donor's") > 5 else time.sleep(0.01)

    with monkeypatch.context() as at_its_site:
        describe_launch(at_its_site, run_dir=str(tmp_path))
        cleanup.callback((heir := Trainer(stopped_run, "a")).opt.close)
        assert heir.recover().step > 0
    cleanup.callback((new := Trainer(stopped_run, "b")).opt.close)
    LearnerHandle(new.opt).follow_run()
    assert meanwhile(new.recover, start_late).source == "donor"
    assert_equal(new.moments(), heir.moments())


@pytest.mark.parametrize("replayed", [0, 3])
def test_a_script_may_wait_for_another_before_its_first_step(stopped_run, cleanup, monkeypatch, replayed):
    cleanup.callback((first := Trainer(stopped_run, "b")).opt.close)
    first.recover()
    runtime_of(first.opt.learner)._replay(Replay({"steps": 9, "tokens": 144}, [16] * replayed))
    until(lambda: stopped_run.status()["trained"].get("b", 0) == 16 * replayed)
    cleanup.callback((second := Trainer(stopped_run, "c")).opt.close)
    monkeypatch.setattr(from_donor, "RECOVERY_S", 1)
    assert second.recover().source == "fresh"


def test_learners_without_state_do_not_wait_for_each_other(stopped_run, cleanup):
    learners = [Trainer(stopped_run, name) for name in "bc"]
    for one in learners:
        cleanup.callback(one.opt.close), LearnerHandle(one.opt).follow_run()
    with ThreadPoolExecutor(2) as pool:
        assert [result.source for result in pool.map(Trainer.recover, learners)] == ["fresh", "fresh"]


def test_a_learner_adopts_while_it_reads_its_stored_state(stopped_run, monkeypatch, tmp_path, cleanup):
    def read_slowly(stored):
        until(lambda: native.stats()["adoptions"] > enough)
        return fault(stored)

    cleanup.callback((other := Trainer(stopped_run, "b")).opt.close)
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    cleanup.callback((again := Trainer(stopped_run, "a")).opt.close)
    native, fault = runtime_of(again.opt.learner).session.native, Object.fault
    enough = native.stats()["adoptions"] + len(native.stats()["versions"])
    monkeypatch.setattr(Object, "fault", read_slowly)
    assert meanwhile(again.recover, other.step).source == "snapshot"
    assert native.stats()["adoptions"] > enough


def test_a_repeated_drain_is_logged_once(syncer, cleanup):
    run = syncer()
    cleanup.callback(Trainer(run, "a", join_timeout_s=100).opt.close)
    for _ in range(3):
        diloco.ctl(run.endpoint, "drain", "a", within_s=WHILE_PROGRESSING_S)
    diloco.ctl(run.endpoint, "pause")
    until(lambda: any("merging is paused" in line for line in run.stderr_lines))
    assert sum("it may take as long as it needs" in line for line in run.stderr_lines) == 1


def test_a_delivery_without_a_time_limit_ends_when_it_gets_no_further(syncer, tap, monkeypatch, caplog):
    monkeypatch.setattr(transfers, "PAUSE_S", 0.1)
    cable = tap(syncer(heartbeat_timeout_s=1000))
    learner = diloco.Learner(torch.nn.Linear(2, 2), cable.endpoint, join_timeout_s=100)
    cable.hold("down", "finish_ack")
    for _ in range(100):
        learner.step()
    monkeypatch.setattr("diloco._learner.closing._REST_S", 0.1)
    learner.close(finish=True)
    assert "the syncer has made no progress" in caplog.text and "[work-not-delivered]" in caplog.text


@pytest.mark.parametrize("step_s", [1.0, 0.01])
def test_a_learner_that_evaluates_is_not_called_late(step_s):
    pauses = ((100 * step_s, 400 * step_s),)
    learners = [LearnerSpec("a", step_s=step_s), LearnerSpec("b", step_s=step_s, pauses=pauses)]
    cluster = VirtualCluster(learners, preset="none", layout={"w": (8, 8), "v": (8, 8)})
    cluster.run_until(600 * step_s)
    assert cluster.merged_fraction("b") > 0.8 and "[learner-late]" not in "".join(cluster.log_lines())
