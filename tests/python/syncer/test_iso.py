"""The isotropic merge: its result beside the SVD, a run with replay, and what doctor says of its cost."""

import json

import pytest
import torch
from toys import train_step, with_singular_values
from typer.testing import CliRunner

import diloco
from diloco._C_lab import isotropic
from diloco._lab.bench.pretrain import eager_isotropic
from diloco._tools.doctor import LearnerSide, check_learner
from diloco._tools.doctor.samples import merge_cost
from diloco.cli import app
from diloco.sim import LearnerSpec, VirtualCluster


def hidden_layers():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(6, 32), torch.nn.Linear(32, 32), torch.nn.Linear(32, 2))


@pytest.mark.parametrize("shape", [(40, 130), (130, 40), (40, 40)])
def test_singular_values_are_replaced_by_about_their_mean(shape):
    values = torch.logspace(0, -2, 40)
    matrix, u, v = with_singular_values(values, *shape)
    found = u.T @ isotropic(matrix, 2.0) @ v / 2.0
    torch.testing.assert_close(found, found.diag().diag(), atol=1e-4, rtol=0)  # the singular vectors stay
    assert 0.65 < found.diag().min() / values.mean() < found.diag().max() / values.mean() < 1.35
    assert found.diag().mean().item() == pytest.approx(values.mean().item(), rel=0.1)


def test_a_rank_deficient_matrix_gains_neither_rank_nor_length():
    matrix, _, _ = with_singular_values(torch.tensor([5.0, 1.0, 0.1]), 30, 50)
    found = isotropic(matrix)
    values = torch.linalg.svdvals(found)
    assert values[2] > 0.5 * values[0] and values[3] < 1e-3 * values[0]
    assert found.norm() <= matrix.norm()


@pytest.mark.parametrize("shape", [(300, 700), (700, 300)])
def test_a_steep_spectrum_is_evened_out_down_to_a_500th_of_the_norm(shape):
    values = 1 / torch.arange(1.0, 301)
    matrix, u, v = with_singular_values(values, *shape)
    found, exact = isotropic(matrix), eager_isotropic(matrix.double())
    assert (found - exact).norm() < 1e-3 * exact.norm()
    flat = (u.T @ found @ v).diag()
    assert flat.max() / flat.min() < 1.16 / 0.84


def test_a_gram_matrix_that_rounding_has_made_indefinite_is_damped():
    matrix = torch.linspace(0.3, 1.7, 16)[:, None].expand(16, 200_000)  # equal terms round the same way
    assert (isotropic(matrix) - matrix).norm() < 0.05 * matrix.norm()


def test_a_pretrain_run_with_an_incomplete_round_replays_bit_for_bit(run, tmp_path):
    capture = tmp_path / "capture"
    syncer = run.syncer(preset="auto", options=["--capture", str(capture)])
    a, b = (run.learner(syncer, name, seed=ord(name), step_time_s=0.01) for name in "ab")
    syncer.wait_for("merge", lambda merge: len(merge["members"]) == 2)  # only a learner that trains is missed
    syncer.wait_merges("b", 8)
    b.pause()
    syncer.wait_merges("a", 8)
    b.resume()
    syncer.wait_merges("b", 4)
    run.end(syncer, a, b)
    merges = [line for line in map(json.loads, run.logs[0].read_text().splitlines()) if line["event"] == "merge"]
    assert {merge["share"] < 1.0 for merge in merges} == {True, False}
    done = CliRunner().invoke(app, ["replay", str(run.logs[0]), "--capture", str(capture)])
    assert done.exit_code == 0, done.output


def test_capture_is_refused_where_replay_could_not_repeat_the_merge(tmp_path):
    with pytest.raises(ValueError, match="leave out capture or merge_device"):
        diloco.Syncer(preset="auto", merge_device="cpu", event_log=tmp_path / "log", capture=tmp_path / "capture")


def test_a_rule_of_the_user_adds_to_that_of_pretrain_and_the_log_names_the_exceptions():
    names = ["tok_emb.weight", "member.weight", "out.weight", "hidden.weight"]
    cluster = VirtualCluster(
        [LearnerSpec("a")], layout=dict.fromkeys(names, (16, 16)), preset="auto", merge_overrides="^out=mean"
    )
    cluster.run_until(1.0)
    (line,) = (line for line in cluster.log_lines() if "2 tensors get the isotropic merge" in line)
    assert [name in line for name in names] == [True, False, True, False]


def test_doctor_times_the_merge_before_a_run():
    specs = [(f"w{i}.weight", [512, 512], "float32", []) for i in range(4)]
    isotropic, averaged = (merge_cost(specs, {"preset": preset}) for preset in ("auto", "finetune"))
    assert isotropic.seconds(2, 1) > averaged.seconds(2, 1) > 0


def test_doctor_reports_the_merge_time_of_a_running_syncer():
    model = hidden_layers()
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    with (
        diloco.Syncer(preset="auto", mode="lockstep", shutdown_s=0.1) as syncer,
        diloco.DiLoCoOptimizer(inner, model, syncer=syncer.endpoint, tokens=lambda: 1) as optimizer,
    ):
        before = check_learner(LearnerSide(syncer.endpoint, step_s=1.0)).checks[-1]
        for step in range(40):
            train_step(model, optimizer, step)
        after = check_learner(LearnerSide(syncer.endpoint, step_s=1.0)).checks[-1]
    assert "has not timed its merge" in before.text and "has not timed" not in after.text
    assert after.values["steps"] == pytest.approx(16, rel=0.05)
