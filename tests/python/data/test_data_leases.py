"""A ShareLoader that leases its samples from the run."""

from __future__ import annotations

import json
import pickle
import random
import signal
import threading
from collections.abc import Iterator
from itertools import chain, islice, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from described import describe_launch
from launch import SUPPORT, run_diloco
from launched import logs, until
from readers import Incarnation, Tally, let_replies_arrive, written_off
from test_data import Stream
from toys import small_model

import diloco
from diloco._learner.data import unattached
from diloco._learner.data.courier import Courier
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.spans import Spans
from diloco.data import ShareLoader
from diloco.learner import runtime_of

TOKENS = 10


class Reader:
    def __init__(self, learner: diloco.Learner, samples: int, state: Any = None, **options: Any) -> None:
        self.learner, self.loader = learner, ShareLoader(range(samples), "lease", 4, **options)
        if state:
            self.loader.load_state_dict(state)
            self.loader.attach(learner)
        else:
            self.loader.resume(learner, TOKENS)
        self.batches: Iterator[Any] = chain.from_iterable(repeat(self.loader))

    def train(self, steps: int) -> list[int]:
        seen = []
        for batch in islice(self.batches, steps):
            seen += batch.tolist()
            self.learner.step(TOKENS * len(batch))
            let_replies_arrive()
        return seen

    def becomes(self, state: str) -> None:
        until(lambda: self.learner.stats()["state"] == state)


@pytest.fixture
def reader(cleanup):
    def start(at: Any, learner_id: str, samples: int = 1000, **options: Any) -> Reader:
        learner = diloco.Learner(small_model(), at.endpoint, learner_id=learner_id)
        cleanup.callback(learner.close, 0.1)
        return Reader(learner, samples, **options)

    return start


def test_spans_behave_like_sets() -> None:
    draw, spans, plain = random.Random(0), Spans(), set()
    for _ in range(2000):
        begin, end = sorted(draw.sample(range(30), 2))
        assert set(spans.missing(begin, end)) == set(range(begin, end)) - plain
        other = Spans(sorted(draw.sample(range(30), 4)))
        spans, plain = (spans | other, plain | set(other)) if begin % 2 else (spans - other, plain - set(other))
        assert list(spans) == sorted(plain) and spans.edges == sorted(set(spans.edges))
        assert list(spans.lowest(end)) == sorted(plain)[:end]
        assert spans.first_missing() == min(set(range(31)) - plain)


def test_an_epoch_is_covered_with_three_speeds_a_joiner_a_kill_and_a_syncer_restart(
    syncer, cleanup, tap, record_property
) -> None:
    def reader(at: Any, name: str) -> Incarnation:
        loader = ShareLoader(range(samples), "lease", 4)
        return Incarnation(cleanup, at, name, loader, lambda learner, _: loader.resume(learner), tally)

    samples, seen, first, tally = 20_000, [], syncer(preset="auto"), Tally()
    cable = tap(first)
    speeds = {reader(at, f"speed-{n}"): n for at, n in [(first, 1), (first, 3), (cable, 2)]}
    *_, killed = speeds

    def train_up_to(fraction: float, state: str = "training") -> None:
        until(lambda: all(one.learner.stats()["state"] == state for one in speeds))
        while len(seen) < fraction * samples:
            for one, speed in speeds.items():
                seen.extend(one.train(speed))

    train_up_to(0.15)
    speeds[reader(first, "joiner")] = 2
    train_up_to(0.3)
    cable.close()  # The learner says nothing more, as after SIGKILL.
    del speeds[killed]
    train_up_to(0.45)
    lost = written_off(first)
    first.kill()
    train_up_to(0.6, "away")
    second = syncer(bind=first.endpoint, preset="auto")
    train_up_to(1.02)
    lost += written_off(second)
    train_up_to(1.02 + lost / samples)

    record_property("covered", covered := tally.covered(speeds, samples))
    assert covered >= 0.95


def test_a_restarted_syncer_gives_a_newcomer_nothing_that_a_survivor_has_read_meanwhile(
    syncer, reader, tmp_path
) -> None:
    run = syncer(options=(stored := ["--state-dir", str(tmp_path)]))
    survivor = reader(run, "a", 100_000)
    until(lambda: survivor.train(1) and survivor.learner.stats()["contributions_merged"] > 8)
    run.stop()
    survivor.becomes("away")
    meanwhile = survivor.train(20)
    run = syncer(bind=run.endpoint, options=stored)
    until(lambda: run.status()["learners"])
    assert set(meanwhile).isdisjoint(reader(run, "b", 100_000).train(40))


def test_the_lease_of_a_lost_learner_is_read_before_the_next_epoch(syncer, reader, tap) -> None:
    run = syncer()
    cable = tap(run)
    reader(cable, "lost")
    other = reader(run, "other")
    cable.close()
    run.wait_for("leave")
    assert set(other.train(255)) == set(range(1000))


def test_leases_go_on_while_a_shard_other_than_the_first_is_away(syncer, reader, tap, caplog) -> None:
    first, second = (syncer(options=["--shard", f"{index}/2"], num_fragments=2) for index in range(2))
    cable = tap(second)
    one = reader(SimpleNamespace(endpoint=f"{first.endpoint},{cable.endpoint}"), "one")
    seen = one.train(5)
    cable.close()
    one.becomes("away")
    assert len(set(seen + one.train(200))) == 820 and "it has no lease on data" not in caplog.text


def test_a_learner_that_is_cut_off_reads_other_samples_than_the_rest(syncer, reader, tap, caplog) -> None:
    run = syncer()
    cable = tap(run)
    near, far = reader(run, "near"), reader(cable, "far")
    cable.close()
    far.becomes("away")
    assert len(set(far.train(50) + near.train(100))) == 600
    assert caplog.text.count("it has no lease on data") == 1
    assert "[no-lease]" in caplog.text


def test_one_thread_runs_requests_in_turn_and_takes_none_while_it_is_busy_or_after_its_end() -> None:
    threads, may_end = [], threading.Event()
    courier = Courier(may_end.wait)
    assert not courier.offer(print)
    may_end.set()
    for job in (lambda: threads.append(threading.current_thread()), None):
        let_replies_arrive()
        assert courier.offer(job)
    courier.join(60)
    assert threads == [courier] and not courier.is_alive() and not courier.offer(print)


def test_no_batch_waits_for_a_frozen_syncer(syncer, reader) -> None:
    run = syncer()
    one = reader(run, "a")
    run.send_signal(signal.SIGSTOP)
    try:
        assert len({int(sample) for batch in islice(one.batches, 200) for sample in batch}) == 800
        assert "diloco-lease" in [thread.name for thread in threading.enumerate()]
    finally:
        run.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("workers", [0, 2])
def test_a_loop_continues_the_last_one_and_ends_with_the_epoch(syncer, reader, workers: int) -> None:
    one, epochs = reader(syncer(), "a", 200, num_workers=workers), []
    for number in range(2):
        assert one.loader.epoch == number
        epochs.append([])
        for steps in (7, 1000):
            one.batches = iter(one.loader)
            epochs[-1] += one.train(steps)
    assert epochs[0] != epochs[1] and sorted(epochs[0]) == sorted(epochs[1]) == list(range(200))


@pytest.mark.parametrize("source", ["record", "state", "stored"])
def test_a_stopped_learner_continues(syncer, reader, source: str, tmp_path: Path) -> None:
    options = ["--state-dir", str(tmp_path)] if source == "stored" else []
    run = syncer(options=options)
    before = reader(run, "a", 10_000, shuffle=False)
    seen = before.train(33)
    state = pickle.loads(pickle.dumps(before.loader)).state_dict() if source == "state" else None
    before.learner.close(finish=True)
    if source != "record":
        run.stop()
        run = syncer(options=options)
    assert seen + reader(run, "b", 10_000, shuffle=False, state=state).train(17) == list(range(200))


def test_a_run_without_a_record_continues_from_its_tokens(syncer, cleanup) -> None:
    run = syncer()
    with diloco.Learner(small_model(), run.endpoint) as earlier:
        earlier.step(100 * TOKENS)
        earlier.close(finish=True)
    assert (
        Reader(cleanup.enter_context(diloco.Learner(small_model(), run.endpoint)), 999, shuffle=False).train(1)[0]
        == 100
    )


def test_a_loader_that_recover_was_given_needs_no_other_call(syncer) -> None:
    model, loader = small_model(), ShareLoader(range(1000), "lease", 4, shuffle=False)
    with diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, syncer=syncer().endpoint) as optimizer:
        optimizer.recover(own={"data": loader})
        assert torch.cat(list(islice(loader, 3))).tolist() == list(range(12))


def test_stored_positions_open_and_damaged_ones_change_nothing(syncer, reader) -> None:
    stored = json.loads((Path(__file__).parents[2] / "released/lease-1/position.json").read_text())
    one = reader(syncer(), "a", shuffle=False, state=stored)
    with pytest.raises(ValueError, match="expected pairs of rising positions"):
        one.loader.load_state_dict(stored | {"read": [5, 2]})
    assert one.loader.state_dict() == stored
    assert one.train(5) == [*range(16), *range(24, 28)]

    fixed = [ShareLoader(range(1000), (index, 2), 100) for index in range(2)]
    seen = [int(sample) for loader in fixed for sample in next(iter(loader))]
    assert sorted(seen + reader(syncer(), "a", state=fixed[1].state_dict()).train(200)) == list(range(1000))


def test_another_length_or_order_is_refused_unless_it_has_its_own_name(syncer, reader) -> None:
    run = syncer()
    right = reader(run, "right")
    for learner_id, other in {"a": {"samples": 999}, "b": {"seed": 1}, "c": {"shuffle": False}}.items():
        with pytest.raises(ValueError, match="expected the run's dataset of 1000 samples with seed 0, got"):
            reader(run, learner_id, **other)
    assert sorted(Reader(right.learner, 40, name="second").train(10)) == list(range(40))
    assert sorted(right.train(250)) == list(range(1000))


def test_a_wrong_dataset_that_comes_first_after_a_restart_does_not_take_over(syncer, reader) -> None:
    run = syncer()
    right = reader(run, "right")
    seen = right.train(10)
    run.kill()
    right.becomes("away")
    again = syncer(bind=run.endpoint)
    right.becomes("training")
    wrong = reader(again, "wrong", seed=1)
    assert len(set(seen + right.train(10))) == 80
    with pytest.raises(ValueError, match="got 1000 samples with seed 1"):
        wrong.train(10)


def test_the_syncer_bounds_requests_and_serves_only_its_learners(syncer, reader) -> None:
    one = reader(syncer(), "a")
    client = LeaseClient(runtime_of(one.learner).session, {})

    def ask(request):
        client.ask(request)
        let_replies_arrive()
        return client.reply()

    good = {"name": "x", "order": "", "samples": 9, "tokens": 0, "want": 2, "connected": 0, "read": [], "held": []}
    good["own"] = []
    bad = [{key: value} for key in ("read", "own", "held") for value in ([1], [2, 1], [0, 2**61], [*range(2 * 8193)])]
    bad += [{"name": "x" * 129}, {"order": "x" * 129}, {"samples": 0}, {"want": 2**33}, {"connected": 2**33}]
    for change in [
        *bad,
        {"kind": 3},
        {"share": 1},
        {"digests": [1] * 65},
        {"from": 2**60},
        {"tokens": -1},
        {"tokens": float("nan")},
    ]:
        assert "protocol's limits" in ask(good | change).refusal, change
    assert ask(good).granted == [0, 2]
    largest = list(range(2**59, 2**59 + 2 * 8192))
    assert ask(good | {"read": largest}).read == largest
    assert [bool(ask(good | {"name": str(n)}).refusal) for n in range(15)] == [False] * 14 + [True]
    one.learner.close()
    assert "only a learner that is connected" in until(lambda: not ask(good) and client.trouble)


@pytest.mark.parametrize(("with_loader", "has_joined"), [(False, False), (False, True), (True, True)])
def test_the_numbers_of_one_site_never_divide_the_data_of_several(
    syncer, monkeypatch, caplog, with_loader, has_joined
) -> None:
    assert not ShareLoader(range(9), diloco.data.share()).leases
    describe_launch(monkeypatch, site="lyon")
    monkeypatch.setattr(unattached, "seen", unattached._Seen())
    monkeypatch.setattr(unattached, "of_this_learner", lambda: SimpleNamespace(is_of_a_joined_site=has_joined))
    index, count = diloco.data.share()
    loader = ShareLoader(range(9), (index, count))
    assert loader.leases and ShareLoader(Stream(9), diloco.data.share()).leases
    assert not ShareLoader(range(9), (0, 1)).leases
    with pytest.raises(RuntimeError, match=r"expected optimizer\.recover"):
        list(loader)
    with diloco.Learner(small_model(), syncer().endpoint) as learner:
        learner.recover(data=[loader] * with_loader)
        next(batches := iter(torch.utils.data.DataLoader(range(index, 9, count))))
        if has_joined and not with_loader:
            with pytest.raises(ValueError, match=r"(?s)reads the numbers of share.*optimizer\.epochs"):
                learner.step()
        else:
            learner.step()
    assert next(batches) == 1 and caplog.text.count("[shares-overlap]") == (not has_joined)


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_two_launched_sites_with_an_island_shards_and_a_proxy_read_different_samples(program, tmp_path: Path) -> None:
    (tmp_path / "seen").mkdir()

    def launch(*words: object) -> Any:
        return program("launch", "--learners", 1, *words, SUPPORT / "leasing_script.py", module="diloco", cwd=tmp_path)

    def seen(rank: str) -> list[int]:
        return [int(word) for file in tmp_path.glob(f"seen/{rank}") for word in file.read_text().split()]

    proxy = program("127.0.0.1", "127.0.0.1", script=SUPPORT / "socks_proxy.py").wait_line(":", stream="stdout")
    first = launch("--listen", "127.0.0.1:0", "--preset", "auto", "--shards", 2, "--out", "run")
    first.wait_line("lets another site join", stream="stdout", timeout_s=100)
    assert run_diloco("invite", "run", "lyon", cwd=tmp_path).returncode == 0
    lyon = launch("--join", "lyon.invite", "--ranks", 2, "--proxy", proxy, "--out", "lyon")
    for rank in ("first-0", "lyon-0", "lyon-1"):
        # A learner without a lease reads from far into the epoch.
        until(lambda rank=rank: sum(at < 30_000 for at in seen(rank)) > 200, lambda: logs(tmp_path / "lyon"))
    for launcher in (lyon, first):
        launcher.send_signal(signal.SIGINT)
        assert launcher.wait(100) == 130, launcher.tail()
    assert len(seen("*")) == len(set(seen("*")))
