"""Buffers, masks and frozen tensors, and the ways to save a model."""

import copy
import json
import math
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import whole_model
from launch import run_diloco
from launched import until
from ranks import on_all, wrap_all
from safetensors.torch import load_file, load_model
from torch import nn
from toys import LOCKSTEP, alone, small_model, snapshot, train_step
from whole_model import FIRST_COUNT, Whole, assert_equal, blank, train

import diloco
from diloco._model.parameters import Parameter, collect
from diloco._model.values.digests import digests
from diloco._model.values.untrained import Untrained
from diloco.cli.export import run_export

MOMENTUM_AND_INT4 = {"outer_optimizer": "nesterov", "outer_momentum": 0.6, "wire_dtype": "int4", "adopt": "rebase"}


def wrap(model, syncer, name="a", tokens=1, **options):
    inner = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=0.1)
    return diloco.DiLoCoOptimizer(inner, model, syncer.endpoint, learner_id=name, tokens=lambda: tokens, **options)


def loaded(file):
    model = blank()
    load_model(model, file)
    return model.state_dict()


def exported(source, folder):
    run_export.__wrapped__(str(source), folder / "export.safetensors")
    return loaded(folder / "export.safetensors")


@pytest.mark.usefixtures("warm_starts")
def test_a_launch_under_pretrain_leaves_a_file_that_loads_strictly_and_equals_the_learners(tmp_path):
    options = ["--learners", 2, "--gpus", 0, "--preset", "auto", "--max-tokens", 300, "--out", tmp_path / "run"]
    done = run_diloco("launch", *options, whole_model.__file__, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    state, fresh = loaded(tmp_path / "run/model.safetensors"), Whole().state_dict()
    saved = list(tmp_path.glob("?.pt"))
    assert saved
    for file in saved:
        assert_equal(torch.load(file), state)
    constants = ("table", "turns", "positions", "causal", "window")
    assert_equal({name: state[name] for name in constants}, {name: fresh[name] for name in constants})
    assert 0 < state["count"] - FIRST_COUNT < 1000 and state["begun"].tolist() == [True, False]
    assert state["lowest"][0] < 0 and state["lowest"][1] == math.inf and state["norm.running_mean"].any()


def check_weighted_mean(models, optimizers, finish=False):
    """The second learner has three times the weight of the first."""
    batches = torch.randn(2, 2, 8, 32)
    untouched = batches.clone()

    def work(index):
        for step in range(8):
            models[index].count += 300 * index
            train(models[index], optimizers[index], batches[step // 4, index])
        if finish:
            optimizers[index].close(finish=True)

    on_all(2, work)
    assert torch.equal(batches, untouched)
    assert_equal(dict(models[0].named_buffers()), dict(models[1].named_buffers()))
    torch.testing.assert_close(models[0].level, 0.25 * batches[1, 0, :4] + 0.75 * batches[1, 1, :4])
    assert models[0].count == FIRST_COUNT + 8 * 301 and models[0].lowest[1] == math.inf


@pytest.mark.parametrize("more", [{"downlink_dtype": "int4"}, {"merge_device": "cpu", "downlink_dtype": "bf16"}])
def test_buffers_get_the_weighted_mean_and_reach_joiners_and_a_replay(more, tmp_path):
    logs = {"event_log": tmp_path / "events.jsonl", "capture": tmp_path / "capture"}
    with diloco.Syncer(**LOCKSTEP | MOMENTUM_AND_INT4 | {"weights": "tokens"} | logs | more) as syncer:
        models = [Whole(), Whole()]
        optimizers = [wrap(model, syncer, f"l{at}", 1 + 2 * at) for at, model in enumerate(models)]
        check_weighted_mean(models, optimizers, finish=True)
        assert optimizers[0].stats()["bytes_out"] < models[0].window.numel()  # masks do not travel
        with wrap(joiner := Whole(), syncer, "joiner"):
            assert_equal(joiner.state_dict(), models[0].state_dict())
    done = run_diloco("replay", logs["event_log"], "--capture", logs["capture"], "--out", tmp_path / "r.safetensors")
    assert done.returncode == 0, done.stdout + done.stderr
    assert_equal(loaded(tmp_path / "r.safetensors"), joiner.state_dict())


COLLECTIVE = {"sync_every": 4, "num_fragments": 1, "overlap_steps": 0, "weights": "tokens"} | MOMENTUM_AND_INT4


@pytest.mark.parametrize("on_device", [False, True])
def test_collective_ranks_merge_and_resume_their_buffers(on_device):
    models = [Whole(), Whole()]
    optimizers = wrap_all(models, on_device=on_device, **COLLECTIVE)
    for index, optimizer in enumerate(optimizers):
        optimizer.register_step_pre_hook(lambda one, *_, tokens=1 + 2 * index: one.add_tokens(tokens))
    check_weighted_mean(models, optimizers)
    on_all(2, lambda index: train(models[index], optimizers[index], torch.randn(8, 32)))
    resumed = wrap_all(again := [Whole(), Whole()], on_device=on_device, **COLLECTIVE)
    on_all(2, lambda index: resumed[index].load_state_dict(optimizers[index].state_dict()))
    assert_equal(again[1].state_dict(), models[1].state_dict())


def test_a_collective_checkpoint_without_buffers_continues(caplog):
    models = [Whole(), Whole()]
    old = wrap_all([dict(m.named_parameters()) for m in models], lambda p: torch.optim.SGD(p.values()), **COLLECTIVE)
    batches = torch.randn(2, 8, 32)
    on_all(2, lambda index: [train(models[index], old[index], batches[index]) for _ in range(5)])
    new = wrap_all(again := copy.deepcopy(models), **COLLECTIVE)
    on_all(2, lambda index: new[index].load_state_dict(copy.deepcopy(old[index].state_dict())))
    on_all(2, lambda i: [train(m[i], o[i], batches[i]) for m, o in ((models, old), (again, new)) for _ in range(5)])
    assert_equal(again[1].state_dict(), models[1].state_dict())
    assert "buffers stay local, because the run began without them" in caplog.text and "[buffers-local]" in caplog.text


def test_a_variance_stays_between_the_learners_values_however_late_they_are():
    """Both learners shrink it from 1 to nearly 0, and each is merged alone. The two changes add up to almost -2."""
    models = [nn.BatchNorm1d(2), nn.BatchNorm1d(2)]
    with diloco.Syncer(preset="async", adopt="rebase", sync_every=2) as syncer:
        optimizers = [wrap(model, syncer, f"l{at}") for at, model in enumerate(models)]
        for model, optimizer, value in zip(models, optimizers, (1 / 64, 1 / 128), strict=True):
            model.running_var.fill_(value)
            until(lambda one=optimizer: one.step() or one.stats()["contributions_merged"])
            assert syncer.weights()["running_var"].tolist() == model.running_var.tolist() == [value] * 2
            optimizer.close()


def test_an_adoption_keeps_the_later_change_of_a_buffer_but_never_overshoots():
    models = [nn.BatchNorm1d(2), nn.BatchNorm1d(2)]
    with diloco.Syncer(**LOCKSTEP | {"adopt": "rebase", "overlap_steps": 1}) as syncer:
        optimizers = [wrap(model, syncer, f"l{at}") for at, model in enumerate(models)]

        def work(index):
            for step in range(4):
                values = [1.0, 1.0] if index else [99.0, 99.0] if step < 3 else [100.0, 2.0]
                models[index].running_var.copy_(torch.tensor(values))
                models[index].num_batches_tracked += 1
                optimizers[index].step()
            optimizers[index].close()

        on_all(2, work)
    assert models[0].running_var.tolist() == [51, 2] and models[1].running_var.tolist() == [50, 50]
    assert models[0].num_batches_tracked == 4


@pytest.mark.parametrize(
    "settings",
    [
        {"preset": "auto"},
        {"preset": "auto", "max_tokens": 10**6, "downlink_bits": 1},
        {"preset": "auto", "max_tokens": 40},
        {"preset": "async", "downlink_dtype": "bf16"},
        LOCKSTEP | {"min_quorum": 1, "downlink_dtype": "int4"},  # nothing is left to merge at the end
    ],
)
def test_the_last_learner_ends_with_the_export(settings, tmp_path):
    with diloco.Syncer(state_dir=tmp_path / "state", durability="merge", **settings) as syncer:
        optimizer = wrap(model := Whole(), syncer)
        for _ in range(40):
            train(model, optimizer, torch.randn(8, 32))
        optimizer.close(finish=True)
        assert model.count == FIRST_COUNT + 40
        assert_equal(exported(tmp_path / "state", tmp_path), model.state_dict())
        assert_equal(exported(syncer.endpoint, tmp_path), model.state_dict())


def test_a_snapshot_has_the_buffers_also_of_a_model_that_has_grown(tmp_path):
    with diloco.Syncer(preset="auto") as syncer, wrap(model := Whole(), syncer) as optimizer:
        optimizer.recover()
        model.added = nn.Parameter(torch.full((7,), 3.0))
        optimizer.add_param_group({"params": [model.added]})

        def train_until(done):
            until(lambda: train(model, optimizer, torch.randn(8, 32)) or done())

        train_until(lambda: "added" in (weights := syncer.weights()) and weights["count"] > FIRST_COUNT)
        assert optimizer.learner.anchor_state_dict()["added"].tolist() == [3] * 7
        ended = []
        with ThreadPoolExecutor(1) as pool:
            training = pool.submit(train_until, lambda: ended)
            ended.append(run_diloco("snapshot", syncer.endpoint, tmp_path / "snapshot"))
            training.result()
        assert ended[0].returncode == 0, ended[0].stderr
    model = Whole()
    model.added = nn.Parameter(torch.zeros(7))
    with diloco.Syncer(preset="auto", from_snapshot=tmp_path / "snapshot") as syncer, wrap(model, syncer) as again:
        assert again.recover(snapshot=tmp_path / "snapshot").source == "snapshot"
        assert model.count > FIRST_COUNT and model.added.tolist() == [3] * 7


def test_every_way_to_save_has_the_global_buffers_and_a_checkpoint_the_local_ones():
    with alone(4) as syncer:
        optimizer = wrap(model := Whole(), syncer)
        for _ in range(6):
            train(model, optimizer, torch.randn(8, 32))
        own, wanted = snapshot(model), syncer.weights()
        assert wanted["count"] == FIRST_COUNT + 4
        with optimizer.global_weights():
            assert_equal(model.state_dict(), wanted)
            checkpoint = copy.deepcopy(optimizer.state_dict())
            model(torch.randn(8, 32))
        assert_equal(model.state_dict() | optimizer.learner.anchor_state_dict(), wanted)
        assert_equal(optimizer.learner.global_state_dict(), wanted)
        assert_equal(model.state_dict(), own)
        optimizer.close()
        with wrap(again := Whole(), syncer) as optimizer:
            optimizer.load_state_dict(checkpoint)
            assert_equal(again.state_dict(), own)


def test_finishing_on_another_thread_says_that_the_model_is_not_the_global_one(caplog):
    with alone(4) as syncer:
        optimizer = wrap(model := small_model(), syncer)
        train_step(model, optimizer, 0)
        on_all(1, lambda _: optimizer.close(finish=True))
    assert "the model keeps its local weights" in caplog.text


def test_a_buffer_that_is_not_finite_is_refused_and_restored():
    with alone(2) as syncer, wrap(model := nn.BatchNorm1d(2), syncer) as optimizer:
        model.running_var[0] = math.inf
        for _ in range(6):
            optimizer.step()
        assert model.running_var.tolist() == syncer.weights()["running_var"].tolist() == [1, 1]


def test_names_that_the_export_cannot_have_are_reported(caplog):
    model = small_model()
    model.register_state_dict_post_hook(lambda _, state, *__: state.update(renamed=state.pop("0.bias")))
    with alone(4) as syncer, wrap(model, syncer) as optimizer:
        train_step(model, optimizer, 0)
        assert "will not match the model's state_dict() in '0.bias', 'renamed'" in caplog.text
        assert torch.equal(optimizer.learner.global_state_dict()["renamed"], syncer.weights()["0.bias"])


def test_buffers_that_cannot_be_followed_are_named(caplog):
    with alone(2) as syncer:
        optimizer = wrap(model := Whole(), syncer, local_buffers=["tabel"])
        model.table, model.late = torch.zeros(9), nn.Buffer(torch.zeros(1))
        model.window[0, 0, 5] = True
        for _ in range(3):
            train(model, optimizer, torch.randn(8, 32))
        optimizer.close(finish=True)
        for text in ("matches 'tabel'", "'table' has become float32 (9,)", "joining: 'late'", "changed: 'window'"):
            assert caplog.text.count(text) == 1
        with pytest.raises(ValueError, match=r"buffer 'count': the run synchronises it.*same local_buffers"):
            wrap(Whole(), syncer, "b", local_buffers="count")


def test_a_learner_that_got_only_the_parameters_is_refused_by_a_run_with_buffers():
    named = Whole().named_parameters(remove_duplicate=False)
    with alone(4) as syncer, wrap(Whole(), syncer), pytest.raises(ValueError, match=r"'count'.*\[refused-buffers\]"):
        diloco.Learner(named, syncer.endpoint, learner_id="b")


def test_an_island_keeps_a_buffer_to_itself_that_it_has_made_non_persistent(ranks):
    with diloco.Syncer(preset="auto", sync_every=4, num_fragments=2) as syncer:
        first = wrap(model := Whole(), syncer)
        train(model, first, torch.randn(8, 32))
        first.close(finish=True)
        reports = ranks("count_is_not_persistent", 2, syncer=syncer.endpoint).finish()
        weights = syncer.weights()
    assert [report["count"] for report in reports] == [9, 9] and weights["count"] == FIRST_COUNT + 1
    assert not torch.equal(weights["first.weight"], model.first.weight)


def test_only_attention_masks_and_quantised_weights_count_as_constant():
    model = nn.Linear(2, 2)
    model.packed = nn.Module()
    model.packed.qweight = nn.Buffer(torch.zeros(256, 256, dtype=torch.int32))
    model.covariance, model.codebook = nn.Buffer(torch.eye(64)), nn.Buffer(torch.zeros(64, 64))
    model.pruned, model.causal = nn.Buffer(torch.rand(64, 64) < 0.5), nn.Buffer(torch.ones(64, 64).tril())
    found = Untrained(model, collect(model))
    names = [[one.name for one in kind] for kind in (found.buffers, found.masks)] + [list(found.frozen.describe())]
    assert names == [["covariance", "codebook", "pruned"], ["causal"], ["packed.qweight"]]


def test_a_large_mask_and_an_irregular_one_reach_the_export():
    model = nn.Linear(2, 2)
    model.large = nn.Buffer(torch.ones(4096, 4096, dtype=torch.bool).tril())
    model.irregular = nn.Buffer(torch.where(torch.rand(400, 400) < 0.5, 0, -math.inf))
    with alone(4) as syncer, wrap(model, syncer):
        weights = syncer.weights()
    assert torch.equal(weights["large"], model.large) and torch.equal(weights["irregular"], model.irregular)


def with_frozen(value):
    model = small_model()
    model[0].requires_grad_(False).weight[3, 4] = value
    return model


def test_the_ranks_of_a_collective_run_take_the_frozen_tensors_of_rank_0():
    wrap_all(models := [with_frozen(1), with_frozen(2)])
    assert [model[0].weight[3, 4] for model in models] == [1, 1]


def test_a_digest_depends_on_the_places_of_the_values_and_not_on_their_memory():
    values = torch.randn(8, 8)
    forms = [values, values.t().contiguous().t(), values.t(), values.flip(0), values.flip(1), -values]
    found = [digests([Parameter("x", form)], [])["x"] for form in forms]
    assert found[0] == found[1] and len(set(found)) == 5


def test_a_stored_run_with_buffers_opens_whole(tmp_path):
    sample = shutil.copytree(Path(__file__).parents[2] / "released/buffers", tmp_path / "sample")
    assert json.loads((sample / "state/manifest.json").read_text())["format"] == 3
    run_export.__wrapped__(str(sample / "state"), tmp_path / "now.safetensors")
    assert_equal(load_file(tmp_path / "now.safetensors"), load_file(sample / "final.safetensors"))


def test_a_large_buffer_is_named_if_the_name_that_should_keep_it_local_is_misspelt(nobody, caplog):
    model = small_model()
    model.register_buffer("cache", torch.randn(1 << 19))
    diloco.Learner(model, nobody, local_buffers="cache").close()
    assert "buffer" not in "".join(caplog.messages)
    diloco.Learner(model, nobody, local_buffers="cash").close()
    assert "[unmatched-local-buffer]" in caplog.text and "[large-buffers]" in caplog.text
