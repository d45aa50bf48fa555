"""The demo's data-parallel baseline has the learners' batches and initial weights, and averages its gradients."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from demo_record import good_record

from diloco._lab.demo import data_parallel, learner_process
from diloco._lab.demo.cluster import DemoCluster
from diloco._lab.demo.evaluate import weight_files
from diloco._lab.demo.record import DataParallelConfig, LearnerConfig
from diloco._lab.workload import data
from diloco._lab.workload.model import BATCH, CONTEXT, ByteModel, loss_of

Configs = tuple[list[LearnerConfig], DataParallelConfig]


@pytest.fixture
def configs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Configs]:
    """What a run tells two learners, one of them restarted, and its baseline. No process is started."""
    monkeypatch.setattr(DemoCluster, "start", lambda *_: SimpleNamespace(pid=0))
    cluster = DemoCluster(tmp_path, 7, None)
    processes = [("learner-0", 0), ("learner-1", 0), ("learner-1", 1)]
    for name, restarts in processes:
        cluster.start_learner(name, restarts, 0.0)
    cluster.start_data_parallel([0, 1, 0, 2, 0], steps=3)

    def told(name: str) -> Any:
        return json.loads((tmp_path / f"{name}.config.json").read_text())

    threads = torch.get_num_threads()
    yield (
        [LearnerConfig(**told(f"{name}.{restarts}")) for name, restarts in processes],
        DataParallelConfig(**told("data-parallel")),
    )
    torch.set_num_threads(threads)


def test_the_baseline_trains_on_exactly_the_learners_batches(configs: Configs, monkeypatch: pytest.MonkeyPatch) -> None:
    learners, baseline = configs
    seen: list[torch.Tensor] = []

    def recording(model: ByteModel, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        seen.append(torch.cat([inputs, targets], dim=1))
        return loss_of(model, inputs, targets)

    monkeypatch.setattr(learner_process, "loss_of", recording)
    for config, steps in zip(learners, (3, 1, 1), strict=True):
        learner_process.train(replace(config, max_steps=steps))
    batches = [torch.cat(pair, dim=1) for pair in data_parallel.global_batches(baseline)]
    assert torch.equal(torch.cat(batches), torch.cat([seen[index] for index in (0, 3, 1, 4, 2)]))
    assert not torch.equal(seen[3], seen[4])  # the restarted learner continues with other data
    assert len(batches) == 3 and max(map(len, batches)) - min(map(len, batches)) <= 1


def test_the_baseline_starts_from_the_learners_weights_and_counts_its_tokens(configs: Configs) -> None:
    learners, baseline = configs
    data_parallel.train(baseline)
    first, last = (torch.load(path, weights_only=True) for path in weight_files(Path(baseline.weights)))
    for config in learners:
        torch.testing.assert_close(first["weights"], ByteModel(config.model_seed).state_dict(), rtol=0, atol=0)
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
