"""Ranks that are not replicas: pipeline stages are one learner, and everything else is said."""

import re

import pytest
import torch
from island_task import BATCH, backward, make_model
from launched import until
from toys import LOCKSTEP, QUICK, alone

import diloco


def assert_weights(reports, expected, atol):
    found = {}
    for report in reports:
        for name, values in report["weights"].items():
            torch.testing.assert_close(torch.tensor(values), expected[name].detach(), rtol=0, atol=atol)
            found[name] = values
    assert found.keys() == expected.keys()


def sgd_steps(model, optimizer, numbers):
    for number in numbers:
        optimizer.zero_grad()
        backward(model, number, "alone")
        optimizer.step()


@pytest.mark.parametrize(("inner", "size"), [("", 2), ("ddp", 4), ("fsdp", 4)], ids=["alone", "ddp", "fsdp2"])
def test_pipeline_stages_train_together_with_one_process_that_has_the_whole_model(ranks, inner, size):
    expected = make_model()
    for first in (0, 4):  # two rounds of DiLoCo by hand, with equal weights
        both = [make_model(), make_model()]
        for offset, model in zip((0, 100), both, strict=True):
            model.load_state_dict(expected.state_dict())
            sgd_steps(model, torch.optim.SGD(model.parameters(), lr=0.1), range(offset + first, offset + first + 4))
        expected.load_state_dict({k: (v + both[1].state_dict()[k]) / 2 for k, v in both[0].state_dict().items()})

    with diloco.Syncer(**LOCKSTEP | {"weights": "tokens"}) as syncer:
        job = ranks("pipeline_in_lockstep", size, inner=inner, syncer=syncer.endpoint, steps=8)
        job.every("joined")
        whole = make_model(seed=5)
        opt = diloco.DiLoCoOptimizer(
            torch.optim.SGD(whole.parameters(), lr=0.1), whole, syncer.endpoint, tokens=lambda: BATCH
        )
        sgd_steps(whole, opt, range(100, 108))
        opt.close(finish=True)
        reports = job.finish()
    assert_weights(reports, expected.state_dict(), 1e-6)
    torch.testing.assert_close(whole.state_dict(), expected.state_dict(), rtol=0, atol=1e-6)
    assert {report["stats"]["tokens"] for report in reports} == {8 * BATCH}
    assert not job.events("warning")


def test_a_pipeline_resumes_with_the_work_that_was_not_merged(ranks, tmp_path):
    expected = make_model()
    sgd_steps(expected, torch.optim.SGD(expected.parameters(), lr=0.1, momentum=0.9), range(8))
    with alone(sync_every=4) as syncer:
        arguments = {"syncer": syncer.endpoint, "path": str(tmp_path / "state")}
        ranks("pipeline_resumes", 2, first=True, **arguments).finish()
        reports = ranks("pipeline_resumes", 2, first=False, **arguments).finish()
        torch.testing.assert_close(syncer.weights(), dict(expected.state_dict()), rtol=0, atol=1e-6)
    assert_weights(reports, expected.state_dict(), 1e-6)
    assert {report["stats"]["total_tokens"] for report in reports} == {8 * BATCH}


def test_a_pipeline_recovers_from_a_pipeline_and_from_a_snapshot(ranks, tmp_path):
    def drain(syncer, job, name):
        job.every("trained")
        diloco.ctl(syncer.endpoint, "drain", learner=name)
        job.finish()

    def state(events):
        return [(event["moments"], event["lr"]) for event in events]

    with diloco.Syncer(**QUICK) as syncer:
        donor = ranks("pipeline_recovers", 2, syncer=syncer.endpoint, steps=30, learner_id="donor")
        trained = donor.every("trained")
        assert [len(one["moments"]) for one in trained] == [2, 4]
        until(lambda: syncer.status()["rounds_merged"] >= 2)  # in a new run no donor is asked
        diloco.snapshot(syncer.endpoint, tmp_path / "snapshot")
        late = ranks("pipeline_recovers", 2, syncer=syncer.endpoint, steps=0, learner_id="late")
        assert {one["source"] for one in late.every("recovered")} == {"donor"}
        assert state(late.every("recovered")) == state(trained)
        drain(syncer, late, "late")
        drain(syncer, donor, "donor")
    with diloco.Syncer(**QUICK, from_snapshot=tmp_path / "snapshot") as syncer:
        again = ranks(
            "pipeline_recovers",
            2,
            syncer=syncer.endpoint,
            steps=0,
            learner_id="donor",
            snapshot=str(tmp_path / "snapshot"),
        )
        assert {one["source"] for one in again.every("recovered")} == {"snapshot"}
        assert state(again.every("recovered")) == state(trained)
        drain(syncer, again, "donor")


UNFIT = {
    "renumbered": r"stages on ranks 0 and 1 both have '0.weight', '0.bias', '2.weight', '2.bias'.*keep the names",
    "renumbered_same_seed": r"stages on ranks 0 and 1 both have '0.weight'",
    "some_names": r"If they are pipeline stages, the names 'layers.0.weight', .* collide",
    "one_name": r"stages on ranks 0 and 1 both have 'scale'",
    "fsdp1": r"'_flat_param' is sharded by FullyShardedDataParallel \(FSDP1\).*fully_shard \(FSDP2\)",
    "fsdp1_original": r"'0.weight' is sharded by FullyShardedDataParallel \(FSDP1\)",
}


def test_colliding_names_and_fsdp1_are_refused_on_all_ranks_before_anything_changes(ranks):
    with diloco.Syncer(preset="none") as syncer:
        job = ranks("unfit_models", 2, cases=list(UNFIT), syncer=syncer.endpoint)
        job.finish()
        assert syncer.status()["learners"] == []
    for rank in range(2):
        assert [tried["case"] for tried in job.events("tried", rank)] == list(UNFIT)
        for tried in job.events("tried", rank):
            assert tried["kept"] and re.search(UNFIT[tried["case"]], tried["text"]), tried


def test_in_collective_mode_stages_and_shards_are_not_averaged_as_learners(ranks):
    job = ranks("unfit_models", 2, cases=["renumbered", "fsdp1"])
    job.finish()
    for rank in range(2):
        stages, shards = job.events("tried", rank)
        assert stages["kept"] and "are stages of one pipeline" in stages["text"]
        assert shards["kept"] and "hold shards of one model (FSDP1)" in shards["text"]


@pytest.mark.parametrize(
    ("case", "name", "step"),
    [
        ("workers", "w00", 3),
        ("bf16", "w00", 3),
        ("opposite", "w00", 3),
        ("tied_apart", "tied", 3),
        ("one_row_late", "w37", 66),
    ],
)
def test_replicas_that_drift_apart_raise_on_all_ranks_at_one_step(ranks, nobody, case, name, step):
    """The check reads after steps 1, 2, 4, 8, 16, 32, ... One more step downloads the result, and one compares it."""
    job = ranks("pushes", 2, syncer=nobody, case=case, steps=100)
    job.finish()
    for raised in job.every("raised"):
        assert raised["step"] == step
        assert f"ranks 0, 1 of this island have different values of '{name}'" in raised["text"]
        assert "island=False" in raised["text"] and "DistributedDataParallel" in raised["text"]


@pytest.mark.parametrize("case", ["rounding", "tied", "complex", "other_seeds"])
def test_replicas_that_keep_together_train_to_the_end(ranks, case):
    with diloco.Syncer(**QUICK) as syncer:
        job = ranks("pushes", 2, syncer=syncer.endpoint, case=case, steps=50)
        reports, weights = job.finish(), syncer.weights()
    assert not job.events("raised")
    for report in reports:
        for name, total in report["sums"].items():
            values = torch.view_as_complex(weights[name]) if case == "complex" else weights[name]
            assert total == pytest.approx(float(values.abs().sum()), rel=1e-6)
    said = [warning["text"] for warning in job.events("warning", 1)]
    assert len(said) == (case == "other_seeds")
    assert all("have different values of 'w00'" in text and "the run's weights will replace" in text for text in said)
    assert all("[replicas-differ]" in text for text in said)


@pytest.mark.parametrize(("how", "state_by"), [("fsdp", "checkpoint"), ("fsdp", "hand"), ("pipeline", "checkpoint")])
def test_all_ranks_count_the_first_step_of_a_warm_up_and_none_a_step_that_makes_state(ranks, how, state_by):
    with alone(sync_every=4) as syncer:
        job = ranks("warms_up", 2, how=how, syncer=syncer.endpoint, state_by=state_by, timeout_s=20)
        assert [report["stats"]["total_steps"] for report in job.finish()] == [4, 4]
