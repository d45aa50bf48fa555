"""The real DeepSpeed in a loop of one's own. test_integration_ranks.py has it in the Trainer."""

import functools
import os
import signal

import pytest
import torch
from island_ranks import jobs
from launch import FRAMEWORKS, SUPPORT
from launched import SMALL, logs, training, until
from safetensors.torch import load_file
from toys import LOCKSTEP, alone

import diloco


@pytest.fixture(scope="module")
def start():
    with jobs(FRAMEWORKS, "deepspeed_ranks") as start:
        yield start


def beside_a_plain_process(start, how, ranks, dtype):
    with diloco.Syncer(**LOCKSTEP, shutdown_s=0.1) as syncer:
        plain = start("zero_trains", 1, how=dtype, data=100, syncer=syncer.endpoint, learner_id="plain")
        job = start("zero_trains", ranks, how=how, data=0, syncer=syncer.endpoint, learner_id="zero")
        reports, _ = job.finish(), plain.finish()
        assert [row["tokens"] for row in syncer.status()["learners"]] == [12 * 24] * 2
        assert [event["text"] for event in job.events("warning") if "waiting for" not in event["text"]] == []
        return reports, syncer.weights()


def offloaded(stage, *parts):
    """torch's AdamW stands in for DeepSpeed's, which is compiled at its first use."""
    zero = {f"offload_{part}": {"device": "cpu", "pin_memory": False} for part in parts}
    return {"stage": stage, "zero": zero, "zero_force_ds_cpu_optimizer": False}


@functools.cache
def without_deepspeed(start, dtype):
    return beside_a_plain_process(start, dtype, 1, dtype)


@pytest.mark.parametrize(
    ("how", "ranks"),
    [
        ({"stage": 1}, 2),
        ({"stage": 1, "data_types": {"grad_accum_dtype": "fp32"}}, 2),
        ({"stage": 2, "gradient_accumulation_steps": 2, "zero": {"round_robin_gradients": True}}, 2),
        ({"stage": 2, "zero": {"parameter_alignment": True}}, 2),
        ({"stage": 3}, 2),
        ({"stage": 3}, 1),
        ({"stage": 2, "bf16": {"enabled": False}}, 3),
        ({"stage": 3, "bf16": {"enabled": False}}, 4),
        (offloaded(2, "optimizer"), 2),
        (offloaded(3, "optimizer", "param"), 2),
    ],
)
def test_zero_trains_like_a_plain_process(start, how, ranks):
    dtype = "float32" if "bf16" in how else "bfloat16"
    (plain,), expected = without_deepspeed(start, dtype)
    reports, weights = beside_a_plain_process(start, how, ranks, dtype)
    torch.testing.assert_close(weights, expected)
    for report in reports:
        assert report["losses"] == pytest.approx(plain["losses"], rel=1e-5)
        assert report["sums"].keys() == plain["sums"].keys()
        for name, values in weights.items():
            assert report["sums"][name] == pytest.approx(values.double().sum().item())


def test_only_the_first_step_and_an_adoption_round_the_masters_again(start):
    reports = []
    for copies_back in (False, True):
        with diloco.Syncer(
            **LOCKSTEP | {"sync_every": 8, "num_fragments": 1, "min_quorum": 1}, shutdown_s=0.1
        ) as syncer:
            reports += start("zero_rounds_rarely", 1, copies_back=copies_back, syncer=syncer.endpoint).finish()
    assert [report["rounds"] for report in reports] == [1 + 3] * 2
    assert reports[0]["losses"] == reports[1]["losses"]


@pytest.mark.parametrize("stage", [2, 3])
def test_zero_is_scaled_as_a_plain_process_is(start, stage, nobody):
    (plain,) = start("zero_is_scaled", 1, how="bfloat16", syncer=nobody).finish()
    for report in start("zero_is_scaled", 2, how={"stage": stage}, syncer=nobody).finish():
        assert report["losses"] == pytest.approx(plain["losses"], rel=1e-5)


def test_moments_pass_between_stages_snapshots_and_plain_processes(start, tmp_path):
    settings = {"preset": "none", "sync_every": 4, "num_fragments": 2, "wire_dtype": "f32", "shutdown_s": 0.1}
    chain, seen, donor = [("bfloat16", 1), ({"stage": 2}, 2), ({"stage": 3}, 2), ("bfloat16", 1)], [], None
    with diloco.Syncer(**settings) as syncer:
        for at, (how, ranks) in enumerate(chain):
            job = start("zero_hands_on", ranks, how=how, seed=at, syncer=syncer.endpoint, learner_id=str(at))
            seen.append(job.wait("moments"))
            if donor:
                assert seen[at]["donors"] == [str(at - 1)]
                assert seen[at]["sums"] == seen[0]["sums"] and all(seen[0]["sums"])
                assert seen[at]["counted"] > seen[at - 1]["counted"]
                assert seen[at]["loss"] == pytest.approx(seen[0]["loss"], rel=1e-3)
                diloco.ctl(syncer.endpoint, "drain", str(at - 1))
                donor.finish()
            donor = job
            until(lambda: all(fragment["version"][1] > 3 for fragment in syncer.status()["fragments"]))
            if at == 1:
                diloco.snapshot(syncer.endpoint, snapshot := str(tmp_path / "snapshot"))
        donor.end()
    with diloco.Syncer(**settings, from_snapshot=snapshot) as syncer:
        job = start("zero_hands_on", 2, how={"stage": 3}, snapshot=snapshot, syncer=syncer.endpoint, learner_id="1")
        restored = job.wait("moments")
        assert (restored["donors"], restored["sums"]) == (["1"], seen[0]["sums"])
        job.end()


@pytest.mark.parametrize("stage", [2, 3])
def test_neither_a_late_checkpoint_nor_a_nan_sets_the_run_back(start, stage, tmp_path):
    with alone(sync_every=2) as syncer:
        start("zero_is_disturbed", 2, stage=stage, folder=str(tmp_path), syncer=syncer.endpoint).finish()


def test_an_engine_with_the_batches_of_another_learner_is_noticed(start, syncer):
    run = syncer(**LOCKSTEP)
    pair = [start("zero_stays", 1, how=how, syncer=run.endpoint) for how in ("bfloat16", {"stage": 3})]
    run.wait_line("train on the same batches")
    for job in pair:
        job.end()


@pytest.mark.parametrize("uses", ["zero_refuses", "zero_refuses_features"])
def test_other_uses_are_refused_by_name(start, nobody, uses):
    start(uses, 1, syncer=nobody).finish()


@pytest.mark.frameworks
@pytest.mark.timeout(300)
def test_a_launch_under_pretrain_survives_a_kill(program, warm_starts, tmp_path):
    out, script = tmp_path / "run", SUPPORT / "deepspeed_ranks.py"
    options = ["--ranks", 2, "--preset", "auto", *SMALL, "--max-tokens", "1e6", "--out", out]
    launcher = program("launch", *options, script, tmp_path, module="diloco")
    for name in ("learner-0", "learner-1"):
        training(out, name)
    os.kill(int((tmp_path / "pid-1-1").read_text()), signal.SIGKILL)
    training(out, "learner-1", incarnation=2)
    (tmp_path / "hurry").touch()
    assert launcher.wait() == 0, launcher.tail() + logs(out)
    exported = load_file(out / "model.safetensors")
    merged = {name: values.bfloat16() for name, values in exported.items()} | {"mean": exported["mean"]}
    for name in ("0-0", "0-1", "1-0", "1-1"):
        result = torch.load(tmp_path / f"result-{name}")
        torch.testing.assert_close({key: result["weights"][key] for key in merged}, merged, rtol=0, atol=0)
        assert result["lr"] == pytest.approx([0.001] * 2)
    assert result["source"] == "donor"
