"""A small case of each regime of the quality study, with eight learners, on data that the test set-up has."""

import sys
from dataclasses import replace
from functools import cache, partial
from itertools import product
from pathlib import Path

import pytest
import torch

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality.pretraining_tables import LLAMA, synchronous
from benchmarks.quality.run import train
from benchmarks.quality.script_data import Data, characters, passages
from benchmarks.quality.script_models import SIDE
from benchmarks.quality.script_run import Job, ScriptRun, train_script
from benchmarks.quality.script_tables import AUTO
from benchmarks.quality.scripts import PYTHIA, SCRIPTS
from benchmarks.quality.task import python_sources, torch_docstrings
from benchmarks.quality.workloads import WORKLOADS, from_scratch

pytestmark = pytest.mark.timeout(600)

LEARNERS, LEAST_SPEED_UP, LARGEST_GAP = 8, 5, 0.02


@cache
def patterns() -> Data:
    """Returns images of ten random patterns, each moved by up to three pixels and under noise of twice its size."""
    generator, count = torch.Generator().manual_seed(0), 48_000
    classes = torch.randn(10, SIDE, SIDE, generator=generator)
    moved = torch.cat([classes.roll(shift, (1, 2)) for shift in product(range(-3, 4), repeat=2)]).flatten(1)
    chosen = torch.randint(len(moved), (count, 1), generator=generator)
    pixels = moved[chosen[:, 0]] / 2 + torch.randn(count, SIDE * SIDE, generator=generator)
    return Data(torch.cat([pixels, chosen % len(classes)], 1))


REGIMES = {
    "fine-tuning at a low rate": ("full", partial(passages, PYTHIA, torch_docstrings)),
    "from scratch with Adam": ("lstm", partial(characters, python_sources)),
    "SGD with momentum": ("convnet", patterns),
}


@pytest.mark.parametrize(("script", "data"), REGIMES.values(), ids=REGIMES)
def test_eight_learners_are_five_times_as_fast_as_the_script_alone(monkeypatch, script, data):
    monkeypatch.setitem(SCRIPTS, script, replace(SCRIPTS[script], data=data))
    run = ScriptRun(AUTO, script, LEARNERS)
    alone, ours = train_script(run.alone(LEAST_SPEED_UP / LEARNERS)), train_script(run)
    assert alone.loss < 0.9 * Job(run).held_out_loss()  # A fault that both share must not hide in the comparison.
    assert ours.loss <= alone.loss


def test_a_long_run_with_a_usual_recipe_ends_close_to_data_parallel(monkeypatch):
    workload = from_scratch("llama", 1024, python_sources, width=64, tied=False, batch=2)
    monkeypatch.setitem(WORKLOADS, LLAMA.task, workload)
    run = replace(LLAMA, learners=LEARNERS)
    baseline, ours = train(synchronous(run)), train(run)
    assert baseline.loss < 0.7 * workload.held_out_loss(workload.model(run.seed))
    assert ours.loss <= (1 + LARGEST_GAP) * baseline.loss
