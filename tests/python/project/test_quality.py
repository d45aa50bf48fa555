"""Model quality on a slow link, in simulated time, and the results page."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3]))


import diloco
from benchmarks.quality.results import PAGE, Results
from benchmarks.quality.run import DATA_PARALLEL, Run, train
from benchmarks.quality.study import NOT_MEASURED, with_tables
from benchmarks.quality.workloads import WORKLOADS
from benchmarks.survival import __main__ as survival


@pytest.mark.timeout(600)
def test_pretrain_on_a_slow_link_is_close_to_data_parallel_with_complete_rounds():
    baseline = train(Run(DATA_PARALLEL, steps=400))
    ours = train(Run("preset=auto", steps=400, model_steps=10.8))
    assert ours.complete_rounds >= 0.95
    assert ours.merged >= 0.95
    assert ours.loss <= 1.015 * baseline.loss
    assert ours.loss <= 2.05  # a fault that both share must not hide in the ratio


@pytest.mark.timeout(600)
def test_pretrain_beats_data_parallel_on_subwords_with_a_split_table():
    """With an averaged table, the gain is 2 %, and the global weights trail a learner's by 5 %."""
    plan = diloco.explain(WORKLOADS["gpt2-16k"].model(0), preset="auto")
    assert sum(bool(fragment.rows) for fragment in plan.fragments) >= 8
    methods = DATA_PARALLEL, "preset=auto"
    baseline, ours = (train(Run(method, "gpt2-16k", learners=2, lr=0.003, steps=200)) for method in methods)
    assert ours.loss <= 0.94 * baseline.loss <= 0.94 * 7.0
    assert ours.trails <= 0.01


def test_the_page_shows_the_recorded_results():
    assert with_tables(PAGE.read_text(), Results()) == PAGE.read_text()
    assert NOT_MEASURED not in PAGE.read_text()


def test_the_survival_benchmark_runs():
    assert all(0 < loss < 6 for loss in survival.moments("gpt", 4, 0).values())
