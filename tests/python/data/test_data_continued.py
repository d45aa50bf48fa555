"""The run keeps the place in each dataset, for every kind of source and of restart."""

import json
import os
import random
import shutil
import signal
import time
from contextlib import suppress
from functools import partial
from itertools import permutations
from pathlib import Path

import numpy as np
import pytest
import torch
from counting import BatchCounter
from launch import run_diloco, slow_disk
from launched import events, logs, until
from readers import Incarnation, Tally, one_call, written_off
from streams import Files, Remembering

import diloco
from diloco._learner.data.identity import digests_of
from diloco.data import ByFile, ShareLoader

SYNC, BATCH, SAMPLES = 8, 2, 400
RELEASED = Path(__file__).parents[2] / "released/data-1"


def numbers(kind, first=0):
    if kind == "indexed":
        return range(first, first + SAMPLES)
    if kind == "by file":
        return ByFile(range(first, first + SAMPLES), 20)
    stream = Files([20] * 20) if kind == "files" else Remembering(SAMPLES)
    for samples in (stream.samples, *getattr(stream, "files", ())):
        samples[:] = [first + sample for sample in samples]
    return stream


KINDS = [(kind, share) for kind in ("indexed", "files", "sequence", "by file") for share in ((1, 2), "lease")]


@pytest.fixture(params=KINDS, ids=lambda one: f"{one[0]}, {one[1]}")
def loader(request):
    kind, share = request.param
    return lambda first=0: ShareLoader(numbers(kind, first), share, BATCH)


@pytest.fixture
def incarnation(cleanup):
    return partial(Incarnation, cleanup)


@pytest.fixture
def stored(syncer, tmp_path):
    return lambda *more: syncer(options=["--state-dir", str(tmp_path / "state"), *more], sync_every=SYNC)


def test_a_kill_in_the_second_epoch_repeats_the_lost_steps_and_reads_little(syncer, incarnation, loader, caplog):
    run = syncer(sync_every=SYNC)
    first = incarnation(run, "a", loader(), one_call)
    epoch = first.train(200 if first.loader.leases else 100)
    seen = first.train(75)
    first.kill()
    second = incarnation(run, "a", loader(), one_call)
    assert second.loader.epoch == 1
    second.batches = iter(second.loader)
    seen += second.train(1)
    assert len(getattr(second.loader.dataset, "read", ())) < 200
    seen += second.train(1000)
    assert len(set(seen)) == len(set(epoch)) == len(epoch) >= len(seen) - written_off(run) - BATCH * SYNC / 4
    assert "[data-position]" not in caplog.text and "read again" not in caplog.text


@pytest.mark.parametrize("survives", [True, False])
def test_a_crash_between_two_cuts_continues_at_the_place_of_the_weights_that_are_left(
    syncer, process, incarnation, tmp_path, monkeypatch, survives
):
    def begin(name, share):
        return incarnation(run, name, ShareLoader(range(10**6), (share, 2), shuffle=False), one_call)

    def stored_places():
        """Returns how many samples b has read by the cut, and by each later record whose weights a has."""
        with suppress(FileNotFoundError):
            stored = json.loads((state / "manifest.json").read_text())["manifest"]
            later = [
                one for one in stored.get("later", ()) if one["versions"][0] <= [*a.learner.stats()["versions"][0]]
            ]
            records = (json.loads(one.get("data", "{}")) for one in (stored, *later))
            places = ([mark for data in one.get("datasets", ()) for mark in data["places"]] for one in records)
            return [sum(mark[2] for mark in marks if mark[4] == "b") for marks in places]
        return [0]

    monkeypatch.setattr("readers.small_model", lambda: BatchCounter(1 << 16))  # It is large enough to be paced.
    slow = slow_disk(tmp_path, state := tmp_path / "state", 1e6)
    run = syncer(options=["--state-dir", str(state)], env=slow, sync_every=SYNC, num_fragments=1)
    a, b = begin("a", 0), begin("b", 1)
    while max(places := stored_places()) < places[0] + 6 * SYNC:
        a.train(1), b.train(1), time.sleep(0.01)
    run.kill()
    expected = max(stored_places()) if survives else stored_places()[0]
    for one in (b, a)[: 2 - survives]:
        one.kill()
    run = process(run.restart, env={})
    while survives and not any(event["event"] == "recover" for event in run.events):
        a.train(1), time.sleep(0.01)
    place = begin("b", 1).train(1)[0] // 2
    assert expected <= place and (survives or place <= expected + 2 * SYNC)


def test_stages_with_other_data_begin_at_their_start_and_earlier_data_continue(syncer, stored, incarnation, loader):
    seen = {0: [], 1000: []}
    for first in (0, 1000, 0, 1000):
        run = stored()
        one = incarnation(run, "a", loader(first), lambda learner, loader: loader.resume(learner))
        seen[first] += one.train(23)
        next(one.batches)  # A loop may take a batch before it sees that the budget is spent.
        one.stop()
        run.stop()
    assert seen[0] == [sample - 1000 for sample in seen[1000]] == incarnation(syncer(), "a", loader()).train(46)


@pytest.mark.parametrize("loads_first", [False, True])
def test_a_checkpoint_of_other_data_moves_no_position(syncer, incarnation, loader, loads_first):
    run, seen, checkpoint = syncer(), [], loader().state_dict()
    for first, steps in ((0, 5), (1000, 12), (0, 5)):
        own = loader(first)
        own.load_state_dict(checkpoint if loads_first else own.state_dict())
        one = incarnation(run, "a", own, one_call)
        own.load_state_dict(own.state_dict() if loads_first else checkpoint)
        seen.append([sample - first for sample in one.train(steps)])
        checkpoint = own.state_dict()
        one.stop()
    assert seen[0] + seen[2] == seen[1][:20]


def test_two_saved_positions_hold_in_a_run_without_a_record(syncer, incarnation):
    loaders = [ShareLoader(range(99), "lease", shuffle=False, name=name) for name in "ab"]
    for loader in loaders:
        loader.load_state_dict(loader.state_dict() | {"read": [0, 40]})
    incarnation(syncer(), "a", loaders, one_call)
    assert [int(next(iter(loader))) for loader in loaders] == [40, 40]


@pytest.mark.parametrize("share", [(0, 1), "lease"])
def test_the_last_report_arrives_although_its_connection_is_stuck(syncer, tap, incarnation, share):
    run = syncer()
    cable = tap(run)
    first = incarnation(cable, "a", ShareLoader(range(10**5), share, shuffle=False))
    first.train(20)
    cable.connections[-1].silence("up")
    for _ in range(100):
        first.learner.step(len(next(first.batches)))
    first.stop()
    assert incarnation(run, "a", ShareLoader(range(10**5), share, shuffle=False)).train(1) == [120]


def test_going_back_repeats_what_came_after_the_snapshot(syncer, incarnation, loader, tmp_path):
    run = syncer(sync_every=4)
    first = incarnation(run, "a", loader())
    seen = first.train(33)
    diloco.snapshot(run.endpoint, tmp_path / "snapshot", learners="nobody")
    back = syncer(options=["--from-snapshot", str(tmp_path / "snapshot")], sync_every=4)
    merged = back.status()["run_tokens"]
    assert (seen + first.train(30))[merged : merged + 60] == incarnation(back, "a", loader()).train(30)


@pytest.mark.parametrize("kind", KINDS[:4], ids=str)
def test_the_released_calls_agree_in_any_order_and_with_an_old_checkpoint(syncer, incarnation, kind):
    run, loader = syncer(), lambda: ShareLoader(numbers(kind[0]), kind[1], 1)
    one = incarnation(run, "a", loader())
    seen, checkpoint = one.train(3), one.loader.state_dict()
    calls = [
        lambda learner, loader: learner.recover(data=loader),
        lambda learner, loader: loader.resume(learner),
        lambda learner, loader: loader.load_state_dict(checkpoint),
    ]
    for order in permutations(calls):
        one.stop()
        one = incarnation(run, "a", loader(), lambda *both, order=order: [call(*both) for call in order])
        seen += one.train(7)
    assert seen == incarnation(syncer(), "a", loader()).train(45)


def test_the_place_outlives_other_numbers_of_shards_and_of_shares(stored, incarnation):
    seen = []
    for shards, shares in [(1, [(0, 2), (1, 2)]), (2, [(0, 1)]), (1, ["lease"]), (2, [(0, 2), (1, 2)])]:
        runs = [stored("--shard", f"{at}/{shards}") for at in range(shards)]
        for index, share in enumerate(shares):
            one = incarnation(
                ",".join(run.endpoint for run in runs), f"l{index}", ShareLoader(range(999), share, shuffle=False)
            )
            seen += one.train(10)
            one.stop()
        for run in runs:
            run.stop()
    assert sorted(seen) == list(range(60))


def test_a_stream_without_a_record_knows_its_epoch_from_the_tokens(syncer, incarnation):
    def begin(learner, loader):
        learner.step(SAMPLES + 10)
        assert loader.resume(learner) == SAMPLES + 10 and loader.epoch == 1

    assert incarnation(syncer(), "a", ShareLoader(numbers("sequence"), (0, 1)), begin).train(1) == [11]


def test_stored_records_and_positions_open(syncer, stored, incarnation, tmp_path):
    shutil.copytree(RELEASED / "state", tmp_path / "state")
    run, positions = stored(), json.loads((RELEASED / "positions.json").read_text())
    for (kind, share), (position, following) in zip(KINDS, positions, strict=True):
        of_run, loaded = (ShareLoader(numbers(kind), share, BATCH, name=f"{kind} {share}") for _ in range(2))
        loaded.load_state_dict(position)
        for one in incarnation(run, "a", of_run), incarnation(syncer(), "a", loaded):
            assert one.train(3) == following
            one.stop()


@pytest.mark.parametrize(
    ("shares", "other", "overlap"),
    [
        ([(0, 2), (0, 2)], 0, True),
        ([(1, 2), (0, 3)], 0, True),
        ([(0, 1), (0, 1)], 0, True),
        ([(0, 2), (1, 4)], 0, False),
        ([(0, 1), (0, 1)], 500, False),
    ],
)
def test_a_late_learner_with_a_taken_share_is_named(syncer, incarnation, caplog, shares, other, overlap):
    run = syncer()
    incarnation(run, "early", ShareLoader(numbers("indexed"), shares[0])).train(50)
    incarnation(run, "late", ShareLoader(numbers("indexed", other), shares[1])).train(3)
    assert caplog.text.count("overlaps that of 'early'") == overlap


def test_a_launched_learner_with_a_taken_share_is_refused(syncer, incarnation, monkeypatch):
    monkeypatch.setattr("diloco._learner.data.fixed.launched", lambda: True)
    incarnation(run := syncer(), "early", ShareLoader(numbers("indexed"), (0, 2))).train(50)
    with pytest.raises(ValueError, match=r"(?s)overlaps that of 'early'.*optimizer\.epochs.*\[refused-batches\]"):
        incarnation(run, "late", ShareLoader(numbers("indexed"), (0, 2))).train(3)


class Augmented:
    def __init__(self, draw, site, shift=0):
        self.draw, self.site, self.shift = draw, site, shift

    def __len__(self):
        return 100

    def __getitem__(self, at):
        image = torch.linspace(0, 1 + at, 30) * (1 + 1e-6 * len(self.site))
        path = f"/{self.site}/{at}.png"
        return {"id": at, "text": [at + self.shift, 2], "image": image.flip(0) if self.draw() else image, "path": path}


@pytest.mark.parametrize("workers", [0, 1])
def test_another_tokenizer_is_refused_and_random_augmentation_is_not(syncer, incarnation, workers):
    def join(name, /, *arguments, **options):
        return incarnation(
            run, name, ShareLoader(Augmented(*arguments), "lease", num_workers=workers, **options), one_call
        )

    run, private = syncer(), random.Random(0)
    join("first", lambda: False, "a")
    for at, draw in enumerate(
        [
            lambda: torch.rand(()) < 0.5,
            lambda: np.random.rand() < 0.5,
            lambda: private.random() < 0.5,
            lambda: private.random() < 0.05,
        ]
    ):
        assert join(f"right-{at}", draw, "mnt/b").train(1)
    with pytest.raises(ValueError, match=r"the same files, tokenizer.*\[refused-data\]"):
        join("wrong", lambda: private.random() < 0.5, "a", 7)
    for shift in (7, 8):
        assert join(f"by-design-{shift}", lambda: False, "a", shift, name="other", identity="v1").train(1)


def test_a_digest_uses_up_neither_random_numbers_nor_a_queue():
    class Once(torch.utils.data.IterableDataset):
        samples = iter(range(99))

        def __iter__(self):
            return self.samples

    before = torch.get_rng_state().tolist(), random.getstate()
    assert any(digests_of(Augmented(random.random, "a"), None, {}))
    assert before == (torch.get_rng_state().tolist(), random.getstate())
    assert digests_of(Once(), None, {}) == [] and next(Once.samples) == 0


def test_a_site_touches_only_its_own_files_of_a_map_style_dataset(syncer, incarnation):
    class Remote:
        def __init__(self):
            self.fetched = set()

        def __len__(self):
            return 1000

        def __getitem__(self, at):
            self.fetched.add(at // 25)
            return at

    run, sites = syncer(), [Remote(), Remote()]
    incarnations = [
        incarnation(run, f"l{at}", ShareLoader(ByFile(site, 25), "lease", 4, drop_last=True))
        for at, site in enumerate(sites)
    ]
    seen = [sample for _ in range(125) for one in incarnations for sample in one.train(1)]
    assert seen != sorted(seen) == list(range(1000)) and [len(site.fetched) for site in sites] == [20, 21]
    with pytest.raises(ValueError, match="add up to 1000"):
        ByFile(sites[0], [500, 400])


@pytest.mark.parametrize("stream", [lambda: Files([100] * 60), lambda: Remembering(6000)], ids=["files", "sequence"])
def test_a_stream_is_covered_through_a_kill_and_an_outage(stored, syncer, incarnation, stream, tmp_path):
    run, seen, incarnation = stored(), [], partial(incarnation, tally=(tally := Tally()))
    incarnations = {speed: incarnation(run, f"l{speed}", ShareLoader(stream(), "lease", 4)) for speed in (1, 2, 3)}

    def train_up_to(share, state="training"):
        until(lambda: all(one.learner.stats()["state"] == state for one in incarnations.values()))
        while len(seen) < share * 6000:
            seen.extend(sample for speed, one in incarnations.items() for sample in one.train(speed))

    train_up_to(0.2)
    incarnations[2].kill()
    incarnations[2] = incarnation(run, "l2", ShareLoader(stream(), "lease", 4))
    train_up_to(0.4)
    run.kill()
    train_up_to(0.55, "away")
    run = syncer(bind=run.endpoint, options=["--state-dir", str(tmp_path / "state")], sync_every=SYNC)
    train_up_to(0.6)
    # With steps of milliseconds, the epoch could end within the seconds in which the syncer chooses its weights.
    until(lambda: all(one["version"][0] for one in run.status()["fragments"]))
    train_up_to(1.02)
    train_up_to(1.02 + written_off(run) / 6000)
    assert tally.covered(incarnations.values(), 6000) >= 0.95


def test_workers_read_several_files_and_a_loop_ends_with_the_epoch(syncer, incarnation):
    one = incarnation(syncer(), "a", ShareLoader(Files([9, 0, 5, 12] * 10), "lease", 4, num_workers=2))
    one.batches = iter(one.loader)
    seen = one.train(1000)
    assert seen != sorted(seen) == list(range(260)) and one.loader.epoch == 1
    with pytest.raises(ValueError, match="has 0 samples"):
        incarnation(syncer(), "a", ShareLoader(Files([0] * 16), "lease")).train(1)


def test_what_cannot_continue_is_said(syncer, incarnation, caplog, monkeypatch):
    run = syncer()
    first = incarnation(run, "a", ShareLoader(numbers("files"), (0, 1)))
    first.train(5)
    first.stop()
    monkeypatch.setattr("diloco._learner.starting_over.launched", lambda: True)
    incarnation(run, "a", ShareLoader(numbers("files"), "lease")).train(1)
    assert "in fixed shares so far" in caplog.text and "at step 0" not in caplog.text


def test_a_run_that_has_trained_without_a_record_says_that_the_data_begin(
    syncer, incarnation, loader, caplog, monkeypatch
):
    first = incarnation(run := syncer(), "a", ShareLoader(range(99), (0, 1)), lambda *_: None)
    first.train(5)
    first.stop()
    monkeypatch.setattr("diloco._learner.starting_over.launched", lambda: True)
    incarnation(run, "a", loader()).train(1)
    assert "the run has no record of them" in caplog.text


def test_new_data_of_uneven_length_need_no_estimate(syncer, incarnation, loader, caplog, monkeypatch):
    monkeypatch.setattr("diloco._learner.starting_over.launched", lambda: True)
    run = syncer()
    for first in (1, 1000):
        one = incarnation(
            run, "a", loader(first), lambda learner, loader: loader.resume(learner, lambda batch: int(batch.sum()))
        )
        one.train(5)
        one.stop()
    assert "is new to the run" in caplog.text and "[data-position]" not in caplog.text


ONE_RANK_READS = """
import torch, diloco
torch.distributed.init_process_group("gloo")
model, leads = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4)), torch.distributed.get_rank() == 0
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, tokens=lambda: 1)
loader = diloco.data.ShareLoader(range(99), (0, 1), shuffle=False, ranks=(0, 1))
optimizer.recover(own={"data": loader} if leads else {})
for _, batch in zip(range(3), loader):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    print(*batch.tolist() * leads, file=open("seen", "a"))
optimizer.close(finish=True)
"""


@pytest.mark.usefixtures("warm_starts")
def test_a_loader_of_one_rank_alone_continues_from_its_stop(tmp_path):
    (tmp_path / "train.py").write_text(ONE_RANK_READS)
    for _ in range(2):
        done = run_diloco("launch", "--learners", 1, "--ranks", 2, "--out", "run", "train.py", cwd=tmp_path)
        assert done.returncode == 0 and "not all ranks have given" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "seen").read_text().split() == list("012345")


WITH_WORKERS = """
import time, torch, diloco
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, tokens=lambda: 1)
loader = diloco.data.ShareLoader(diloco.data.ByFile(range(10**5), 5000), "lease", num_workers=1)
optimizer.recover(data=loader)
for batch in loader:
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
"""


@pytest.mark.timeout(300)
def test_an_island_with_workers_keeps_its_state_when_its_process_groups_are_signalled(program, tmp_path):
    (tmp_path / "train.py").write_text(WITH_WORKERS)
    words, out = ["--learners", 1, "--ranks", 2, "--max-restarts", 0, "--out", "run", "train.py"], tmp_path / "run"
    launcher = program("launch", *words, module="diloco", cwd=tmp_path)
    until(lambda: events(out, "merge"), lambda: logs(out))
    os.killpg(os.getpgid(events(out, "join")[0]["pid"]), signal.SIGTERM)
    until(lambda: len(list(out.glob("state/learners/learner-0/state@*/manifest-*.json"))) == 2, lambda: logs(out), 40)
    assert "DataLoader worker" not in logs(out)
    launcher.send_signal(signal.SIGTERM)
    launcher.wait()
