"""Samples and tokens count for good only once they are merged. A model that counts its samples is the oracle."""

import os
import random
from functools import partial

import pytest
from counted_run import SYNC, CountedRun
from counting import counts_in, missing, repeated
from launch import SUPPORT, run_diloco
from safetensors.torch import load_file
from streams import Files, Remembering

from diloco.data import ShareLoader

SAMPLES, BATCH = 2400, 2
DATASETS = {
    "indexed": lambda: range(SAMPLES),
    "files": lambda: Files([40] * 60),
    "sequence": lambda: Remembering(SAMPLES),
}
KINDS = [(dataset, division) for dataset in DATASETS for division in ("fixed", "lease")]
SEEDS = range(20 if os.environ.get("DILOCO_SOAK") == "1" else 2)
ONE_SYNC = SYNC * BATCH  # samples of one learner


@pytest.fixture
def start(monkeypatch):
    def run(dataset="indexed", division="lease", learners=3, **options):
        def loader(index):
            return ShareLoader(DATASETS[dataset](), "lease" if division == "lease" else (index, learners), BATCH)

        return CountedRun(monkeypatch, loader, SAMPLES, learners, **{"keeps_state": True} | options)

    return run


def cut(run, learner, seconds):
    run.cluster.partition_learner(learner)
    run.wait(seconds)
    run.cluster.partition_learner(learner, False)


def kill(run, learner, seconds):
    run.cluster.kill_learner(learner)
    run.wait(seconds / 4)
    run.cluster.start_learner(learner)


def refuse(run, learner, seconds):
    run.cluster.poison(learner)


def restart_syncer(run, learner, seconds, others=()):
    shards = range(run.shards) if others else [learner % run.shards]
    for shard in shards:
        run.cluster.cluster.kill_syncer(shard)
    for other in others:
        run.cluster.kill_learner(other)
    run.wait(seconds / 8)
    for shard in shards:
        run.cluster.cluster.start_syncer(shard)
    for other in others:
        run.cluster.start_learner(other)


def suffer(run, seed):
    """Draws and returns three faults. Only one is a refusal, since a sample that is refused twice is left out."""
    draw = random.Random(seed)
    kinds = [cut, cut, kill, kill, refuse, restart_syncer, partial(restart_syncer, others=range(3))]
    for fault in (faults := draw.sample(kinds, 3)):
        run.wait(draw.uniform(5, 40))
        fault(run, draw.randrange(3), draw.uniform(2, 80))
    return faults


def most_repeated(faults):
    """Three syncs for each fault."""
    return 3 * len(faults) * ONE_SYNC


@pytest.mark.parametrize("kind", KINDS, ids="-".join)
def test_a_healthy_run_trains_every_sample_once(start, kind):
    run = start(*kind)
    assert (run.finish() == 1).all() and run.visits.total() == run.cluster.status()["run_tokens"] == SAMPLES


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", KINDS, ids="-".join)
@pytest.mark.parametrize("shards", [1, 2])
def test_after_any_faults_every_sample_is_in_the_weights(start, kind, seed, shards):
    run = start(*kind, seed=seed, shards=shards)
    faults = suffer(run, f"{kind} {seed}")
    counts = run.finish()
    assert not missing(counts)
    assert repeated(counts) <= most_repeated(faults)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("shards", [1, 2])
def test_after_any_faults_the_budget_is_met_in_merged_tokens(start, seed, shards):
    run = start(seed=seed, shards=shards, max_tokens=2000)
    faults = suffer(run, seed)
    merged = run.finish().sum(1)
    assert 2000 <= merged.min() <= merged.max() <= 2000 + most_repeated(faults)


@pytest.mark.parametrize("kind", KINDS[:4], ids="-".join)
def test_what_a_long_outage_repeats_does_not_grow_with_it(start, kind):
    run = start(*kind)
    run.wait(21)
    cut(run, 1, 150)
    counts = run.finish()
    assert not missing(counts) and repeated(counts) <= 3 * ONE_SYNC


@pytest.mark.parametrize("steps", range(20, 36, 2))
def test_all_fragments_keep_or_drop_an_outage_of_about_max_carry_steps(start, steps):
    run = start(max_tokens=800)
    run.wait(21)
    cut(run, 0, steps)
    assert repeated(run.finish()) <= ONE_SYNC


@pytest.mark.parametrize("shard", [0, 1])
@pytest.mark.parametrize("is_killed", [False, True])
def test_no_sample_is_lost_while_one_shard_is_away(start, shard, is_killed):
    run = start("indexed", "fixed", shards=2)
    run.wait(21)
    run.cluster.cluster.kill_syncer(shard)
    run.wait(60)
    if is_killed:
        kill(run, 0, 1)
    run.cluster.cluster.start_syncer(shard)
    counts = run.finish()
    assert not missing(counts) and repeated(counts) <= is_killed * (60 * BATCH + 3 * ONE_SYNC)


def test_work_that_is_about_to_be_dropped_does_not_end_the_run(start):
    run = start(learners=2, max_tokens=1000)
    run.wait(20)
    cut(run, 1, 350)  # Together they have trained more than the budget by then.
    assert run.visits.total() > 1000 and run.finish().sum(1).min() >= 1000


@pytest.mark.parametrize("dataset", ["indexed", "files"])
def test_the_others_train_what_a_learner_has_lost_for_good(start, dataset):
    run = start(dataset)
    run.wait(50)
    run.cluster.kill_learner(1)
    assert not missing(run.finish())


@pytest.mark.parametrize("kind", KINDS, ids="-".join)
def test_samples_that_spoil_the_weights_are_tried_twice_and_eject_nobody(start, kind):
    run, bad = start(*kind, learners=1), {300, 1500}
    run.spoils = lambda _, samples: not bad.isdisjoint(samples)
    left_out = missing(run.finish())
    assert bad <= set(left_out) and len(left_out) <= 4 * ONE_SYNC and [run.visits[one] for one in bad] == [2, 2]
    assert "[work-keeps-dropping]" in "".join(run.cluster.log_lines())


def test_samples_that_were_refused_and_then_dropped_come_a_third_time(start):
    run = start("indexed", "fixed")
    run.wait(30)
    run.cluster.poison(1)
    while max(run.visits.values()) < 2:
        run.wait(1)
    cut(run, 1, 80)
    assert not missing(run.finish()) and max(run.visits.values()) == 3


def test_a_run_whose_work_is_always_refused_ends_and_says_why(start):
    run = start(learners=1, max_tokens=300, max_bad_payloads=10**6)
    run.spoils = lambda *_: True
    assert not run.finish().any() and 600 - BATCH <= run.visits.total() <= 600 + BATCH
    assert "were dropped, refused or lost, most of all those of learner '0'" in "".join(run.cluster.log_lines())


@pytest.mark.parametrize("adopt", ["overwrite", "blend"])
def test_steps_that_a_formula_drops_by_design_are_not_repeated(start, adopt):
    run = start(adopt=adopt, max_tokens=1000)
    run.finish()
    assert run.cluster.ledger(0).discarded and len(run.visits) == run.visits.total() <= 1000 + 3 * BATCH


@pytest.mark.parametrize("dataset", DATASETS)
def test_a_share_whose_first_request_is_not_answered_keeps_its_position(start, dataset):
    run = start(dataset, "fixed")
    run.wait(200)
    run.answers = False
    kill(run, 0, 4)
    run.wait(SYNC)
    run.answers = True
    counts = run.finish()
    assert not missing(counts) and repeated(counts) <= 3 * ONE_SYNC


def test_a_loop_that_relies_on_len_gets_no_further_batches(monkeypatch):
    loaders = [ShareLoader(range(400), (index, 2)) for index in range(2)]
    run, planned = CountedRun(monkeypatch, loaders.__getitem__, 400, 2), sum(map(len, loaders))
    run.wait(20)
    cut(run, 0, 60)
    assert missing(run.finish()) and run.visits.total() == planned and "relies on len(loader)" in run.warnings[0]


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("division", ["fixed", "lease"])
def test_a_launched_island_trains_what_a_refusal_and_a_kill_have_cost(tmp_path, division):
    options = ["--learners", 1, "--ranks", 2, "--preset", "finetune", "--setting", f"sync_every={SYNC}", "--out", "run"]
    done = run_diloco("launch", *options, SUPPORT / "counting_script.py", division, cwd=tmp_path)
    assert done.returncode == 0 and "[contribution-refused]" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "killed").exists() and not missing(counts_in(load_file(tmp_path / "run/model.safetensors")))
