"""The Trainers of transformers and Lightning on two ranks: replicated, sharded, tensor parallel and with DeepSpeed."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from island_ranks import Job, jobs
from launch import FRAMEWORKS
from safetensors.torch import load_file
from toys import LOCKSTEP, alone

import diloco

SAMPLES, LENGTH = 96, 6  # of framework_ranks.py, whose steps have 8 samples
Start = Callable[..., Job]


@pytest.fixture(scope="module")
def start() -> Iterator[Start]:
    with jobs(FRAMEWORKS, "framework_ranks") as start:
        yield start


def weights_in(folder: Path, rank: int = 0) -> dict[str, torch.Tensor]:
    return torch.load(folder / f"weights-{rank}.pt")


def assert_equal(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def warnings_of(job: Job) -> list[str]:
    """Without those that only say that the other job is slow."""
    texts = [event["text"] for rank in range(job.ranks) for event in job.events("warning", rank)]
    return [text for text in texts if "in lockstep, waiting for" not in text]


@pytest.mark.parametrize(
    ("framework", "how"),
    [
        *[("hugging_face", how) for how in ("ddp", "fsdp2", "loaded_fsdp2", "loaded_tp", "zero1", "zero2", "zero3")],
        *[("lightning", how) for how in ("ddp", "fsdp2", "tp")],
    ],
)
def test_two_ranks_beside_one_process(start: Start, framework: str, how: str, tmp_path: Path) -> None:
    """Equal work counts equally, the shares cover the epoch once, and all end with the global weights."""
    folders = {name: tmp_path / name for name in ("one", "two")}
    with diloco.Syncer(**{**LOCKSTEP, "sync_every": 4}, shutdown_s=0.1) as syncer:
        jobs = [
            start(
                framework, 1 + i, how=kind, syncer=syncer.endpoint, name=name, share=[i, 2], folder=str(folders[name])
            )
            for i, (name, kind) in enumerate([("one", "alone"), ("two", how)])
        ]
        two, (one,) = jobs[1].finish(), jobs[0].finish()
        status, merged = syncer.status(), syncer.weights()
    half = SAMPLES // 2 * LENGTH
    assert {row["id"]: row["tokens"] for row in status["learners"]} == {"one": half, "two": half}
    assert status["ledger"]["merged"] == status["ledger"]["processed"]
    assert [rank["sharded"] for rank in two] == [how != "ddp"] * 2
    if how.endswith("tp"):
        assert two[0]["seen"] == two.pop()["seen"]
    assert sorted(one["seen"] + [sample for rank in two for sample in rank["seen"]]) == list(range(SAMPLES))
    assert_equal(weights_in(folders["one"]), merged)
    if how.startswith("zero"):
        merged = {name: values.bfloat16() for name, values in merged.items()}
    for found in (weights_in(folders["two"]), weights_in(folders["two"], 1)):
        assert_equal(found, merged)
    if framework == "hugging_face":
        assert_equal(load_file(folders["two"] / "final" / "model.safetensors"), merged)
    assert warnings_of(jobs[0]) + warnings_of(jobs[1]) == []


@pytest.mark.parametrize(
    ("framework", "how"),
    [
        *[("hugging_face", how) for how in ("ddp", "fsdp2", "fsdp2_shards", "zero2_configured", "zero3")],
        *[("lightning", how) for how in ("ddp", "fsdp2", "fsdp2_shards")],
    ],
)
def test_a_resumed_island_ends_as_the_uninterrupted_one(start: Start, framework: str, how: str, tmp_path: Path) -> None:
    """A new run from the checkpoint of step 4 of 6. One learner and outer SGD with lr 1 leave the training as it is."""

    def run(resume: bool) -> tuple[list[Any], dict[str, torch.Tensor]]:
        with alone(sync_every=2) as syncer:
            options = {"syncer": syncer.endpoint, "name": "a", "share": [1, 2], "folder": str(tmp_path)}
            job = start(framework, 2, how=how, resume=resume, **options)
            reports = job.finish()
            assert warnings_of(job) == []
            return reports, syncer.weights()

    (whole, expected), (resumed, found) = run(False), run(True)
    for first, second in zip(whole, resumed, strict=True):
        assert second["seen"] == first["seen"][16:]
        assert (second["steps"], second["tokens"]) == (6, SAMPLES // 2 * LENGTH)
    assert_equal(found, expected)


@pytest.mark.parametrize("framework", ["hugging_face", "lightning"])
def test_fsdp1_is_refused_on_all_ranks(start: Start, framework: str, nobody: str, tmp_path: Path) -> None:
    job = start(framework, 2, how="fsdp1", syncer=nobody, name="a", share=[0, 1], folder=str(tmp_path))
    for error in job.every("error", errors=False):
        assert error["type"] == "ValueError"
        assert re.search("cannot be a learner with .*FSDP1", error["text"])
