"""The demo's data-parallel baseline has the learners' batches and initial weights, and averages its gradients."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch
from demo_record import good_record

from diloco._lab.demo import data_parallel, learner_process
from diloco._lab.demo.experiment import data_parallel_config
from diloco._lab.demo.plan import DemoFolder
from diloco._lab.demo.record import DataParallelConfig, DemoRecord, ProcessRecord, Step
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel, loss_of

PROCESSES = [("learner-0", (0, 2, 4)), ("learner-1", (1,)), ("learner-1", (3,))]  # with the times of their steps


@pytest.fixture
def baseline(tmp_path: Path) -> Iterator[DataParallelConfig]:
    """What a run of two learners, one of them restarted, tells its baseline."""
    record, threads = DemoRecord(seed=7, steps=3), torch.get_num_threads()
    for name, times in PROCESSES:
        record.processes.append(ProcessRecord(name, 0, 0.0, 1.0, steps=[Step(t, 0, 0, 0, 0, 0) for t in times]))
    yield data_parallel_config(DemoFolder(tmp_path), record)
    torch.set_num_threads(threads)


def test_the_baseline_trains_on_exactly_the_learners_batches(baseline, tmp_path, monkeypatch) -> None:
    folder = DemoFolder(tmp_path)
    seen: list[torch.Tensor] = []

    def recording(model: ByteModel, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        seen.append(torch.cat([inputs, targets], dim=1))
        if len(seen) >= 3:
            folder.stop.touch()
        return loss_of(model, inputs, targets)

    monkeypatch.setattr(learner_process, "loss_of", recording)
    wrapper = mock.Mock(**{"learner.anchor_state_dict.return_value": {}})
    monkeypatch.setattr("diloco.DiLoCoOptimizer", lambda *_: wrapper)
    folder.may_return.touch()
    for name, _ in PROCESSES:
        folder.stop.unlink(missing_ok=True)
        learner_process.train(folder, name, 7)
    batches = [torch.cat(pair, dim=1) for pair in data_parallel.global_batches(baseline)]
    assert torch.equal(torch.cat(batches), torch.cat([seen[index] for index in (0, 3, 1, 4, 2)]))
    assert not torch.equal(seen[3], seen[4])  # the restarted learner continues with other data
    assert len(batches) == 3 and max(map(len, batches)) - min(map(len, batches)) <= 1


def test_the_baseline_starts_from_the_learners_weights_and_counts_its_tokens(baseline) -> None:
    data_parallel.train(baseline)
    first, last = (torch.load(path, weights_only=True) for path in sorted(Path(baseline.weights).iterdir()))
    torch.testing.assert_close(first["weights"], ByteModel(7).state_dict(), rtol=0, atol=0)
    assert (last["step"], last["tokens"]) == (3, 5 * BATCH * CONTEXT)
    assert not any(torch.equal(tensor, last["weights"][name]) for name, tensor in first["weights"].items())


def test_the_averaged_gradient_is_that_of_the_whole_batch() -> None:
    inputs, targets = next(data.batches(data.load_part(0, 4), 0, 5, 32))  # five sequences make unequal parts
    model, whole = ByteModel(0), ByteModel(0)
    with ThreadPoolExecutor(data_parallel.WORKERS) as workers:
        data_parallel.average_gradients(model, inputs, targets, workers)
    loss_of(whole, inputs, targets).backward()
    torch.testing.assert_close([p.grad for p in model.parameters()], [p.grad for p in whole.parameters()])


def test_the_order_of_batches_follows_the_time_of_all_steps() -> None:
    record = good_record()
    order = record.batch_order()
    assert [order.count(index) for index in range(5)] == [len(process.steps) for process in record.processes]
    assert order[:9] == [0, 1, 2, 0, 1, 0, 1, 2, 3]
