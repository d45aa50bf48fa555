"""The production path for parameters on an accelerator: on the mock device, and on GPUs where there are some."""

import json
import os
import tempfile
from contextlib import ExitStack

import pytest
import torch
from described import describe_launch
from launch import SUPPORT, forks

from diloco._lab.testing import LearnerProcess, SyncerProcess
from diloco._learner.device_defaults import device_defaults

pytestmark = pytest.mark.timeout(300)

STEPS = 60
EXACT = {"merge": "mean", "outer_optimizer": "sgd", "outer_lr": 0.5, "wire_dtype": "f32", "downlink_dtype": "f32"}
SCHEDULE = {"num_fragments": 4, "sync_every": 8}
SAMPLES = 1 << 20  # bytes, at most, of the few elements that a learner watches beside the ring
FIRST_STEPS = 8  # in which it looks for master weights and for swapped values
MOCK_OR_GPU = ["mock", "cuda"]
RANKS = {"single": 1, "ddp": 2, "split": 2, "fsdp2": 2}
SCALE = 256  # a power of two, so that the ring has as many slabs as at full size
INT4_BYTES = 66 / 128


@pytest.fixture
def job(tmp_path):
    """Runs a program of device_rank.py, and gives what each rank reports, with its log."""

    def run(program, device="mock", ranks=1, run_settings=None, **arguments):
        if device == "cuda" and torch.cuda.device_count() < ranks:
            stop = pytest.fail if os.environ.get("REQUIRE_GPU") == "1" and ranks == 1 else pytest.skip
            stop(f"needs {ranks} GPU(s), found {torch.cuda.device_count()}")
        with ExitStack() as stack:
            if run_settings is not None:
                arguments["syncer"] = stack.enter_context(SyncerProcess(**run_settings)).endpoint
            order = {
                "program": program,
                "device": device,
                "ranks": ranks,
                "store": f"{tempfile.mkdtemp(dir=tmp_path)}/store",
            }
            script = SUPPORT / "device_rank.py"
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
    assert report["pinned"] <= report["ring"] + SAMPLES
    assert f"MiB on {device}:0 and" in report["log"]
    assert report["kernel"] > report["adoptions"] and report["host"] == 0 and "CPU" not in report["log"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("kind", RANKS)
def test_under_pretrain_the_kernels_stage_and_adopt_and_only_encoded_bytes_come_back(kind, device, job):
    reports = job("pretrain", device, RANKS[kind], {"preset": "auto"}, steps=FIRST_STEPS + 49, kind=kind)
    assert kind == "fsdp2" or reports[0]["values"] == reports[-1]["values"]
    for report in reports:
        first, last = report["counts"][FIRST_STEPS], report["counts"][-1]
        grown = {name: last[name] - first[name] for name in last}
        assert not any(report["waits"][FIRST_STEPS:])
        assert last["host"] == 0 and grown["kernel"] > grown["adoptions"] >= 12
        if device == "mock":
            assert grown["launches"] >= grown["kernel"] and last["stray_queries"] == 0
            # A parameter comes down once, encoded. Its anchor goes up once, and so do its two deltas.
            assert grown["bytes_up"] / grown["bytes_down"] == pytest.approx((4 + 2 * INT4_BYTES) / INT4_BYTES, rel=0.2)
            assert grown["bytes_unpinned"] < 0.01 * grown["bytes_up"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("kind", RANKS)
def test_in_lockstep_the_kernels_give_the_bits_of_a_learner_on_the_cpu(kind, device, job):
    order = {"run_settings": {"preset": "auto", "mode": "lockstep"}, "steps": 36, "kind": kind}
    on_cpu = job("noisy", "cpu", RANKS[kind], **order)
    for report, expected in zip(job("noisy", device, RANKS[kind], **order), on_cpu, strict=True):
        assert report["digests"] == expected["digests"]
        assert report["kernel"] > report["adoptions"] >= 12 and report["host"] == 0


@pytest.mark.parametrize(
    ("order", "reason"),
    [({"fault": "fail_kernels"}, "no kernel image"), ({"device_kernels": False}, "device_kernels is False")],
)
def test_without_kernels_the_host_does_the_work_and_says_why_once(order, reason, job):
    (report,) = job("single", run_settings=EXACT | SCHEDULE, steps=24, staging_threads=3, **order)
    assert report["wrong"] == 0 and not any(report["waits"][FIRST_STEPS:])
    assert report["host"] > report["adoptions"] and report["kernel"] == 0
    assert report["log"].count(reason) == 1 and "with 3 host thread(s)" in report["log"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("kind", ["single", "late", "transient", "ddp", "split"])
def test_a_model_that_moves_after_joining_is_followed_to_its_device(kind, device, job):
    if (kind, device) == ("split", "cuda"):
        pytest.skip("a group with only NCCL cannot split a model that joins on the CPU")
    for report in job("moved", device, RANKS.get(kind, 1), EXACT | SCHEDULE, steps=32, kind=kind):
        assert (report["wrong"], report["count"], report["mirrors"]) == (0, 32, [device])
        assert report["kernel"] >= 12 and report["host"] == 0 and not any(report["waits"][FIRST_STEPS:])
        assert "with 3 host thread(s)" in report["log"]
        assert "slow-device-path" not in report["log"] and "no effect" not in report["log"]


def test_what_was_given_for_the_device_holds_after_the_move(job):
    given = {"device_buffer_bytes": 1 << 20, "staging_threads": 2, "device_kernels": False}
    (report,) = job("moved", run_settings=EXACT | SCHEDULE, steps=8, kind="single", **given)
    assert (report["wrong"], report["ring"], report["kernel"]) == (0, 1 << 20, 0)
    assert "with 2 host thread(s)" in report["log"]


def test_collective_mode_says_once_that_it_cannot_follow_the_model(job):
    for report in job("moved_collective", ranks=2):
        assert report["log"].count("parameters have moved to mock:0, but collective mode") == 1


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_a_move_to_the_device_is_as_in_cuda(device, job):
    (report,) = job("moves", device)
    assert report["kept"] == {"parameter": True, "gradient": True, "tie": True, "strides": True, "buffer": False}
    assert report["devices"] == [device, device, device, "cpu"] and report["mixing_raises"]


def test_a_ring_just_above_a_power_of_two_pins_no_more_than_was_allowed(job):
    allowed = 2_300_000
    (report,) = job("single", run_settings=EXACT | SCHEDULE, steps=8, device_buffer_bytes=allowed)
    assert report["wrong"] == 0 and 0.96 * allowed <= report["ring"] <= allowed
    assert report["ring"] <= report["pinned"] <= report["ring"] + SAMPLES


def test_the_kernels_also_run_if_the_anchors_cannot_be_pinned(job):
    (report,) = job("single", run_settings=EXACT | SCHEDULE, steps=24, fault="fail_pinning")
    assert "[slow-device-path]" in report["log"]
    assert report["wrong"] == 0 and report["host"] == 0 and report["log"].count("cannot be pinned") == 1


def test_a_forked_child_is_told_that_it_cannot_read_pinned_anchors(job):
    assert job("forked", run_settings={})[0]["status"] == 0


@pytest.mark.parametrize(("cores", "ranks", "threads"), [(2, 8, 1), (96, 8, 6), (96, 1, 8)])
def test_the_threads_of_the_host_follow_the_cores_of_the_rank(cores, ranks, threads, monkeypatch):
    monkeypatch.setattr("diloco._C_light.usable_cores", lambda: cores)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(ranks))
    assert device_defaults([torch.empty(8, device="meta")])["staging_threads"] == str(threads)
    assert device_defaults([torch.empty(8)]) == {}
    describe_launch(monkeypatch, is_launched=True)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 4)
    assert device_defaults([torch.empty(8, device="meta")])["staging_threads"] == "2"


def test_the_default_ring_holds_the_fragments_of_eight_billion_parameters(job):
    settings = {"preset": "auto", "sync_every": 48}
    (report,) = job("stall", run_settings=settings, steps=40, scale=8 * SCALE, parameters=8 * 10**9)
    assert report["adoptions"] >= 8 and not any(report["waits"][FIRST_STEPS:])
    assert "Raise device_buffer_bytes" not in report["log"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_replicas_that_split_the_work_finish_after_their_process_group_is_destroyed(device, job):
    for report in job("destroyed", device, ranks=2, run_settings=EXACT | SCHEDULE, steps=10):
        assert report["wrong"] == 0 and "without uploading" not in report["log"]


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("other_fails_too", [False, True])
def test_an_island_keeps_its_state_if_a_host_runs_on_after_another_rank_has_failed(
    other_fails_too, device, job, tmp_path
):
    arguments = {"out": str(tmp_path), "steps": 12, "other_fails_too": other_fails_too}
    _, failed = job("one_rank_fails", device, ranks=2, run_settings=EXACT | SCHEDULE, **arguments)
    assert set(failed["moments"]) == {12}


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("mode", ["decoupled", "lockstep"])
def test_a_model_larger_than_the_ring_passes_through_it(mode, device, job):
    settings = EXACT | {"num_fragments": 1, "sync_every": 6, "mode": mode}
    (report,) = job("single", device, run_settings=settings, steps=STEPS, device_buffer_bytes=1 << 20)
    assert report["wrong"] == 0
    assert report["ring"] == 1 << 20 and report["extra"] <= report["ring"] + SAMPLES
    assert ("Raise device_buffer_bytes" in report["log"]) == (mode == "decoupled")
    assert ("[small-device-buffer]" in report["log"]) == (mode == "decoupled")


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
@pytest.mark.parametrize("codec", ["f32", "int4"])
def test_an_island_is_exact_and_never_waits(codec, kind, device, job):
    settings = EXACT | SCHEDULE | {"wire_dtype": codec, "downlink_dtype": codec}
    for report in job("island", device, ranks=2, run_settings=settings, steps=STEPS, kind=kind):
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
    settings = {"preset": "none", "sync_every": 4, "num_fragments": 2, "overlap_steps": 1}
    for report in job("collective", device, ranks=2, settings=settings):
        assert report["equal"] and report["merges"] >= 5
        assert "merging on the device" in report["log"] and report["launches"] != 0


def test_kernels_that_fail_on_one_rank_send_all_ranks_through_host_memory(job):
    reports = job("collective", ranks=2, settings={"sync_every": 4, "num_fragments": 2}, fail_kernels=True)
    for report in reports:
        assert report["equal"] and "merging on the device" not in report["log"]
        assert "rank 1: no kernel image" in report["log"]


def test_the_training_stream_of_a_billion_parameters_waits_at_most_one_percent(job, record_property):
    (report,) = job("stall", run_settings={}, steps=72, scale=SCALE, parameters=10**9)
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


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("kind", RANKS)
def test_the_buffers_of_rank_0_reach_the_run_without_a_wait(device, kind, job):
    settings = {"preset": "auto"} | SCHEDULE
    for report in job("with_buffers", device, RANKS[kind], settings, steps=40, kind=kind, run_has_them=True):
        assert report["own"] == report["read"] == [40, 10]
        assert report["adoptions"] >= 9 and not any(report["waits"][FIRST_STEPS:])
        assert "frozen" not in report["log"]


def test_a_sharded_island_continues_a_run_without_buffers(job):
    reports = job("with_buffers", "mock", 2, {"preset": "auto"}, steps=20, kind="fsdp2", run_has_them=False)
    assert [report["own"] for report in reports] == [[20, 5], [40, 25]] and reports[0]["adoptions"] >= 6
    assert "buffers stay local, because the run began without them: 'count', 'level'" in reports[0]["log"]


@pytest.mark.parametrize("kind", ["stages", "shards"])
def test_buffers_that_are_spread_over_ranks_are_saved_whole(kind, job):
    settings = {"preset": "diloco", "sync_every": 4}
    for report in job("spread_buffers", "cpu", 2, settings, kind=kind):
        assert report["counts"] == [[4, 4, 8, 8]] * 2


@pytest.mark.parametrize("device", MOCK_OR_GPU)
@pytest.mark.parametrize("offload", [False, True])
def test_saved_and_recovered_shards_lie_where_the_models_do(device, offload, job, tmp_path):
    for report in job("restored", device, 2, SCHEDULE, folder=str(tmp_path), offload=offload):
        assert (report["places"], report["plain"]) == (["cpu" if offload else device], device)
        assert (report["values"], report["whole"]) == ([3.0, 1.75, 1.75], [40, 50])


@pytest.mark.parametrize("device", MOCK_OR_GPU)
def test_a_trainers_checkpoint_takes_no_device_memory(device, job):
    for report in job("checkpointed", device, 2, SCHEDULE):
        sizes, saved = report["sizes"], report["saved"]
        assert max(sizes["ON_THE_HOST"], sizes["NONE"]) < SAMPLES < sizes["WITH_THE_MODEL"]
        assert saved["ON_THE_HOST"] == saved["WITH_THE_MODEL"] != saved["NONE"] == []
