"""The production path for parameters on an accelerator: on the mock device, and on GPUs where there are some."""

import json
import os
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from launch import forks

from diloco.testing import LearnerProcess, SyncerProcess

pytestmark = pytest.mark.timeout(300)

STEPS = 60
EXACT = {"merge": "mean", "outer_optimizer": "sgd", "outer_lr": 0.5, "wire_dtype": "f32", "downlink_dtype": "f32"}
SCHEDULE = {"num_fragments": 4, "sync_every": 8}
SAMPLES = 1 << 20  # bytes, at most, of the few elements that a learner watches beside the ring
FIRST_STEPS = 8  # in which it looks for master weights and for swapped values
MOCK_OR_GPU = ["mock", "cuda"]


@pytest.fixture
def job(tmp_path):
    """Runs a program of device_rank.py, and gives what each rank reports, with its log."""

    def run(program, device="mock", ranks=1, run_settings=None, **arguments):
        if device == "cuda" and torch.cuda.device_count() < ranks:
            stop = pytest.fail if os.environ.get("DILOCO_TEST_GPU") == "1" and ranks == 1 else pytest.skip
            stop(f"needs {ranks} GPU(s), found {torch.cuda.device_count()}")
        with ExitStack() as stack:
            if run_settings is not None:
                arguments["syncer"] = stack.enter_context(SyncerProcess(**run_settings)).endpoint
            order = {"program": program, "device": device, "ranks": ranks, "store": str(tmp_path / "store")}
            script = Path(__file__).with_name("device_rank.py")
            processes = [
                stack.enter_context(
                    LearnerProcess(
                        json.dumps(order | {"rank": rank, "arguments": arguments}), script=script, forks=forks()
                    )
                )
                for rank in range(ranks)
            ]
            reports = [process.wait_for("done", timeout_s=240) for process in processes]
            logs = ["\n".join(one["text"] for one in p.events if one["event"] == "log") for p in processes]
            return [report | {"log": log} for report, log in zip(reports, logs, strict=True)]

    return run


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_a_learner_is_exact_never_waits_and_takes_only_the_ring(device, job):
    (report,) = job("single", device, run_settings=EXACT | SCHEDULE, steps=STEPS)
    assert report["wrong"] == 0
    assert report["adoptions"] >= 12
    assert not any(report["waits"][FIRST_STEPS:])
    assert report["ring"] <= report["extra"] <= report["ring"] + SAMPLES
    assert report["pinned"] <= 2 * report["ring"] + SAMPLES  # torch rounds pinned sizes up to a power of two
    assert f"MiB on {device}:0 and" in report["log"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("mode", ["decoupled", "lockstep"])
def test_a_model_larger_than_the_ring_passes_through_it(mode, device, job):
    settings = EXACT | {"num_fragments": 1, "sync_every": 6, "mode": mode}
    (report,) = job("single", device, run_settings=settings, steps=STEPS, device_buffer_bytes=1 << 20)
    assert report["wrong"] == 0
    assert report["ring"] == 1 << 20 and report["extra"] <= report["ring"] + SAMPLES
    assert ("Raise device_buffer_bytes" in report["log"]) == (mode == "decoupled")


def test_a_slow_link_and_a_host_that_runs_ahead_take_no_more_memory(job):
    settings = EXACT | SCHEDULE | {"bandwidth_cap_bytes_per_s": 4_000_000}
    (report,) = job("single", run_settings=settings, steps=STEPS, paced=False)
    assert report["wrong"] == 0 and report["extra"] <= report["ring"] + SAMPLES


@pytest.mark.parametrize("stream", [0, 1], ids=["training waits for uploads", "downloads wait for training"])
def test_a_missing_wait_shows_as_wrong_values(stream, job):
    (report,) = job("single", run_settings=EXACT | SCHEDULE, steps=20, ignored_stream=stream)
    assert report["wrong"] > 0


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("kind", ["ddp", "split", "fsdp2"])
def test_an_island_is_exact_and_never_waits(kind, device, job):
    for report in job("island", device, ranks=2, run_settings=EXACT | SCHEDULE, steps=STEPS, kind=kind):
        assert report["wrong"] == 0
        assert report["adoptions"] >= 12
        assert not any(report["waits"][FIRST_STEPS:])


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_replicas_that_split_the_work_agree_at_every_step(device, job):
    first, second = job("replicas", device, ranks=2, run_settings=EXACT | SCHEDULE, steps=STEPS)
    assert first["wrong"] == second["wrong"] == 0
    assert first["seen"] == second["seen"] and any(first["seen"][-1][0])


def test_four_replicas_that_split_the_work_take_the_host_memory_of_one_process(job, record_property):
    """In lockstep, where the number of staged copies does not depend on the machine's load."""
    order = {"run_settings": {"mode": "lockstep"}, "steps": 50}
    (alone,), island = job("memory", **order), job("memory", ranks=4, split_replicas=True, **order)
    ratio = sum(report["host_bytes"] for report in island) / alone["host_bytes"]
    record_property("host memory against one process", ratio)
    assert ratio <= 1.3
    for report in island:
        assert report["host_bytes"] > 12 << 20  # the count includes its quarter of the anchors
        assert report["sent"] == pytest.approx(alone["sent"] / 4, rel=0.1)
        assert report["extra"] <= 6 << 20  # its device_buffer_bytes


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_collective_mode_runs_the_kernels_and_gives_the_bits_of_the_host(device, job):
    settings = {"sync_every": 4, "num_fragments": 2, "overlap_steps": 1}
    for report in job("collective", device, ranks=2, settings=settings):
        assert report["equal"] and report["merges"] >= 5
        assert "merging on the device" in report["log"] and report["launches"] != 0


def test_kernels_that_fail_on_one_rank_send_all_ranks_through_host_memory(job):
    reports = job("collective", ranks=2, settings={"sync_every": 4, "num_fragments": 2}, fail_kernels=True)
    for report in reports:
        assert report["equal"] and "merging on the device" not in report["log"]
        assert "rank 1: no kernel image" in report["log"]


def test_the_training_stream_of_a_billion_parameters_waits_at_most_one_percent(job, record_property):
    (report,) = job("stall", run_settings={}, steps=72, scale=256)
    record_property("modelled share", report["share"])
    assert report["adoptions"] >= 24 and not any(report["waits"][FIRST_STEPS:])
    assert 0 < report["share"] <= 0.01


def test_a_device_without_room_for_the_ring_is_refused(job):
    (report,) = job("too_large", run_settings={}, limit=1 << 20)
    assert "device_buffer_bytes = 536870912: mock:0 has not that much memory free" in report["text"]


def test_one_device_without_room_for_a_merge_is_refused_on_all_ranks(job):
    """The global state of the 4 MiB model fits: anchors, weights and momentum."""
    for report in job(
        "too_large", ranks=2, limit=16 << 20, num_fragments=1, outer_optimizer="nesterov", outer_momentum=0.9
    ):
        assert f"rank 0: collective mode needs {12 << 20} bytes on mock:0 for the global state and" in report["text"]


def test_a_loss_reaches_the_syncer_without_a_wait(job):
    (report,) = job("loss", run_settings={})
    assert report["loss"] == 2.5 and not any(report["waits"])


def test_a_step_inside_a_graph_capture_is_refused(job):
    (report,) = job("captured", run_settings={})
    assert "captured into a graph" in report["text"] and report["steps"] == 0
