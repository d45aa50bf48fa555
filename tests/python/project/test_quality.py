"""Model quality on a slow link, in simulated time, and the results page."""

import sys
from pathlib import Path

import pytest
from torch.nn.utils import parameters_to_vector

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality.faults import FAULTS
from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL, Run, train
from benchmarks.quality.study import PAGE, with_tables
from benchmarks.quality.workloads import WORKLOADS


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


@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_changes_the_last_learner_from_its_time_on(fault):
    run, workload = Run("preset=pretrain", fault=fault), WORKLOADS["gpt"]
    batch = workload.batches(0, 2)()
    healthy, faulty = workload.model(0), workload.model(0)
    trainers = run.trainer(0, healthy), run.trainer(3, faulty)
    for progress, equal in ((0.6, True), (0.7, False)):
        for trainer in trainers:
            trainer.step(batch, progress)
        assert parameters_to_vector(healthy.parameters()).equal(parameters_to_vector(faulty.parameters())) == equal
