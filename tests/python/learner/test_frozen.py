"""The tensors that no learner sends agree among learners, and the run's model has the small ones."""

import copy
import shutil
from pathlib import Path

import pytest
import torch
from launched import until
from safetensors.torch import load_file, load_model
from torch import nn

import diloco
from diloco._model.values.frozen import HELD_BYTES
from diloco.cli.export import run_export

SETTINGS = {"preset": "none", "mode": "lockstep", "sync_every": 2, "num_fragments": 2, "overlap_steps": 0}
SMALL, LARGE = 8, HELD_BYTES // 16 + 1


class Features(nn.Module):
    """Random features in frozen parameters, of which one is tied and one has no dimensions."""

    def __init__(self, seed, count=SMALL):
        super().__init__()
        torch.manual_seed(seed)
        self.features = self.tied = nn.Parameter(torch.randn(4, count), requires_grad=False)
        self.gain = nn.Parameter(torch.rand(()), requires_grad=False)
        self.head = nn.Linear(count, 1)

    def forward(self, x):
        return self.head(self.gain * (x @ self.features).sin())


def wrap(model, address, name="a", parameters=None, **options):
    inner = torch.optim.SGD(parameters or model.head.parameters(), lr=1e-3)
    return diloco.DiLoCoOptimizer(inner, model, address, learner_id=name, tokens=lambda: 1, **options)


def train(model, optimizer, steps, after_step=lambda: None):
    for _ in range(steps):
        model.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        after_step()


def has_features_of(model, seed):
    return torch.equal(model.features, (right := Features(seed)).features) and torch.equal(model.gain, right.gain)


def test_unseeded_learners_get_the_first_ones_values_also_after_a_restart_and_the_model_has_them(tmp_path):
    first, second, third = Features(1), Features(2), Features(3)
    with diloco.Syncer(state_dir=tmp_path / "state", **SETTINGS) as syncer, wrap(first, syncer.endpoint) as optimizer:
        wrap(second, syncer.endpoint, "b").close()
        train(first, optimizer, 4)
    with diloco.Syncer(state_dir=tmp_path / "state", **SETTINGS) as syncer:
        wrap(third, syncer.endpoint).close()
    run_export.__wrapped__(str(tmp_path / "state"), tmp_path / "model.safetensors")
    load_model(loaded := Features(4), tmp_path / "model.safetensors")
    assert all(has_features_of(one, 1) for one in (first, second, third, loaded))


def test_the_values_of_shard_0_count_if_the_shards_began_with_different_learners(tmp_path):
    def shard(index, folder):
        return diloco.Syncer(shard=f"{index}/2", state_dir=tmp_path / folder, shutdown_s=1, **SETTINGS)

    for seed in (1, 2):
        with shard(0, str(seed)) as zero, shard(1, str(seed)) as one:
            wrap(Features(seed), f"{zero.endpoint},{one.endpoint}").close()
    shutil.rmtree(tmp_path / "1/shard-1-of-2")
    shutil.move(tmp_path / "2/shard-1-of-2", tmp_path / "1")
    with shard(0, "1") as zero, shard(1, "1") as one:
        wrap(late := Features(3), f"{zero.endpoint},{one.endpoint}").close()
    run_export.__wrapped__(str(tmp_path / "1"), tmp_path / "model.safetensors")
    load_model(loaded := Features(4), tmp_path / "model.safetensors")
    assert has_features_of(late, 1) and has_features_of(loaded, 1)


def test_a_syncer_without_state_gets_the_runs_values_back_from_a_learner_that_took_them(syncer):
    server, model = syncer(**SETTINGS | {"mode": "decoupled"}), Features(2)
    wrap(Features(1), server.endpoint).close()
    with wrap(model, server.endpoint, "b") as optimizer:
        until(lambda: train(model, optimizer, 1) or all(n for _, n in optimizer.stats()["versions"]))
        server.kill()
        server.wait()
        with server.restart() as again:
            until(lambda: train(model, optimizer, 1) or again.status()["rounds_merged"])
            wrap(late := Features(3), again.endpoint, "c").close()
    assert has_features_of(late, 1)


def test_a_learner_with_another_large_base_is_refused_but_may_begin_a_stage(tmp_path, caplog):
    with diloco.Syncer(state_dir=tmp_path, **SETTINGS) as syncer:
        with wrap(model := Features(1, LARGE), syncer.endpoint) as optimizer:
            train(model, optimizer, 4)
        with pytest.raises(ValueError, match=r"other values in 'features', 'gain'.*\[refused-frozen\]"):
            wrap(Features(2, LARGE), syncer.endpoint, "b")
        wrap(Features(1, LARGE), syncer.endpoint, "b").close()
        wrap(Features(2, LARGE), syncer.endpoint, "c", local_buffers=["features", "tied", "gain"]).close()
    with diloco.Syncer(state_dir=tmp_path, **SETTINGS) as syncer:
        wrap(Features(2, LARGE), syncer.endpoint).close()
        with pytest.raises(ValueError, match=r"\[refused-frozen\]"):
            wrap(Features(1, LARGE), syncer.endpoint, "b")


def test_a_learner_that_did_not_wait_for_its_syncer_takes_the_values_later():
    with diloco.Syncer(**SETTINGS | {"mode": "decoupled"}) as syncer:
        wrap(Features(1), syncer.endpoint).close()
        with wrap(model := Features(2), syncer.endpoint, "b", join_timeout_s=0) as optimizer:
            until(lambda: train(model, optimizer, 1) or has_features_of(model, 1))


def test_a_teacher_that_begins_as_a_copy_may_change_and_keeps_its_own_values():
    def follow():
        model.teacher.weight.data.add_(1.0)

    model = Features(1)
    model.teacher = copy.deepcopy(model.head).requires_grad_(False)
    with diloco.Syncer(**SETTINGS) as syncer:
        with wrap(model, syncer.endpoint) as optimizer:
            train(model, optimizer, 20, follow)
        resumed = model.teacher.weight.clone()
        with wrap(model, syncer.endpoint) as optimizer:
            assert torch.equal(model.teacher.weight, resumed)
            train(model, optimizer, 20, follow)


@pytest.mark.parametrize("by_optimizer", [False, True])
@pytest.mark.parametrize("count", [SMALL, LARGE])
def test_a_script_that_trains_what_the_run_lacks_is_refused(count, by_optimizer):
    model = Features(1, count)
    other = torch.optim.Adam([model.features.requires_grad_(by_optimizer)], lr=0.1)
    update = other.step if by_optimizer else lambda: model.features.data.mul_(0.9)
    with diloco.Syncer(**SETTINGS) as syncer:
        with wrap(model, syncer.endpoint) as optimizer, pytest.raises(ValueError, match=r"'features'.*refused-param"):
            train(model, optimizer, 20, update)
        with wrap(model, syncer.endpoint, local_buffers=["features", "tied"]) as optimizer:
            train(model, optimizer, 20, update)


@pytest.mark.parametrize("shards", [1, 2])
def test_a_layer_that_is_unfrozen_later_is_trained_by_the_run_or_refused(syncer, shards):
    address = ",".join(syncer(options=["--shard", f"{at}/{shards}"], **SETTINGS).endpoint for at in range(shards))
    model = Features(1)
    with wrap(model, address, parameters=list(model.parameters())) as optimizer:
        train(model, optimizer, 4)
        model.features.requires_grad_(True)
        if shards > 1:
            with pytest.raises(ValueError, match=r"unfrozen 'features'.*\[refused-parameters\]"):
                train(model, optimizer, 4)
        else:
            until(lambda: train(model, optimizer, 1) or len(optimizer.stats()["versions"]) > 2)


def test_layers_that_are_frozen_after_the_wrapping_take_part_with_any_number_of_shards(syncer):
    address = ",".join(syncer(options=["--shard", f"{at}/2"], **SETTINGS).endpoint for at in range(2))
    model = Features(1).requires_grad_(True)
    with wrap(model, address, parameters=list(model.parameters())) as optimizer:
        for is_trained in (False, True):
            model.features.requires_grad_(is_trained)
            train(model, optimizer, 6)
        optimizer.close(finish=True)
    diloco.Learner(other := Features(2).requires_grad_(True), address).close()
    assert torch.equal(other.features, model.features) and not torch.equal(other.features, Features(1).features)


def test_a_stored_run_with_frozen_tensors_opens_whole(tmp_path):
    sample = shutil.copytree(Path(__file__).parents[2] / "released/frozen-1", tmp_path / "sample")
    run_export.__wrapped__(str(sample / "state"), tmp_path / "now.safetensors")
    stored = load_file(sample / "final.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "now.safetensors"), stored, rtol=0, atol=0)
    with diloco.Syncer(state_dir=sample / "state", **SETTINGS) as syncer:
        wrap(model := Features(2), syncer.endpoint).close()
    assert torch.equal(model.features, stored["features"])
