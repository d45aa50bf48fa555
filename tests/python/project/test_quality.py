"""Model quality on a slow link, in simulated time, and the results page."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, Run, train
from benchmarks.quality.study import PAGE, with_tables


@pytest.mark.timeout(600)
def test_pretrain_on_a_slow_link_is_close_to_data_parallel_with_complete_rounds():
    baseline = train(Run(DATA_PARALLEL, steps=400))
    ours = train(Run("preset=pretrain", steps=400, model_steps=10.8))
    assert ours.complete_rounds >= 0.95
    assert ours.merged >= 0.95
    assert ours.loss <= 1.015 * baseline.loss
    assert ours.loss <= 2.05  # a fault that both share must not hide in the ratio


def test_the_page_shows_the_recorded_results():
    assert with_tables(PAGE.read_text(), Results()) == PAGE.read_text()
