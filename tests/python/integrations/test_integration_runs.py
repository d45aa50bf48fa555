"""What both Trainers do with a run: shares of the data, the end of training, and the set-ups they refuse."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from described import describe_launch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DeepSpeedStrategy
from odd_optimizers import Averaging
from safetensors.torch import load_file
from streams import Files
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler
from toys import alone

import diloco
from diloco.cli.export import run_export
from diloco.data import ShareLoader

SAMPLES, LENGTH, BATCH = 40, 3, 4
ROWS = [{"input_ids": torch.full((LENGTH,), sample)} for sample in range(SAMPLES)]


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        return iter(ROWS)


class Model(LightningModule):
    """For both Trainers. It records the samples that it trains on."""

    def __init__(self, fails_at: int = 0) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net, self.seen, self.fails_at = nn.Linear(LENGTH, 1), list[int](), fails_at

    def forward(self, input_ids: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
        if self.training:
            if len(self.seen) == (self.fails_at - 1) * BATCH:
                raise KeyError("mine")
            self.seen += input_ids[:, 0].tolist()
        return {"loss": (self.net(input_ids / SAMPLES) - 1).square().mean()}

    def training_step(self, batch: dict[str, torch.Tensor], _: int) -> torch.Tensor:
        return self(**batch)["loss"]

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.01)


def hf_trainer(model: nn.Module, folder: Path, data: Any = ROWS, **arguments: Any) -> transformers.Trainer:
    defaults = {"per_device_train_batch_size": BATCH, "learning_rate": 0.01, "max_steps": 7, "save_steps": 3}
    defaults |= {"report_to": "none", "use_cpu": True, "disable_tqdm": True}
    args = transformers.TrainingArguments(str(folder), **defaults | arguments)
    return transformers.Trainer(model=model, args=args, train_dataset=data, eval_dataset=ROWS)


def lightning_trainer(*callbacks: Any, **options: Any) -> Trainer:
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    return Trainer(callbacks=list(callbacks), enable_checkpointing=saves, **quiet | {"devices": 1} | options)


Train = Callable[..., Any]


@pytest.fixture(params=["hugging_face", "lightning"])
def train(request: pytest.FixtureRequest, tmp_path: Path) -> Train:
    """Trains with a checkpoint after every third step, and returns the callback."""

    def hugging_face(model: Model, at: str, steps: int, data: Any = ROWS, resume: int = 0, **options: Any) -> Any:
        trainer = hf_trainer(model, tmp_path, data, max_steps=steps)
        learner = diloco.integrations.transformers.join(trainer, at, **{"learner_id": "a"} | options)
        trainer.train(str(tmp_path / f"checkpoint-{resume}") if resume else None)
        return learner

    def lightning(model: Model, at: str, steps: int, data: Any = ROWS, resume: int = 0, **options: Any) -> Any:
        learner = diloco.integrations.lightning.DiLoCoCallback(at, **{"learner_id": "a"} | options)
        saves = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3, save_top_k=-1)
        loader = DataLoader(data, BATCH, shuffle=data is ROWS)
        path = tmp_path / f"step={resume}.ckpt" if resume else None
        lightning_trainer(learner, saves, min_steps=steps, max_steps=steps).fit(model, loader, ckpt_path=path)
        return learner

    return hugging_face if request.param == "hugging_face" else lightning


def assert_equal(found: Any, expected: Any) -> None:
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


# ---- data ----

FILES = Files(SAMPLES)
FILES.samples, FILES.files = ROWS, [[row] for row in ROWS]
DATA = pytest.mark.parametrize("data", [Stream(), FILES], ids=["iterable", "files"])


@DATA
def test_two_shares_of_a_stream_cover_each_epoch_once(train: Train, data: Any, nobody: str) -> None:
    models = [Model(), Model()]
    for index, model in enumerate(models):
        train(model, nobody, 10, data, share=(index, 2))
    for epoch in (slice(0, 20), slice(20, 40)):
        assert sorted(models[0].seen[epoch] + models[1].seen[epoch]) == list(range(SAMPLES))


def test_two_fixed_shares_make_half_of_the_steps_each_and_a_checkpoint_continues_one(train: Train, nobody: str) -> None:
    first, second, resumed = Model(), Model(), Model()
    train(first, nobody, 20, share=(0, 2))
    train(second, nobody, 20, share=(1, 2))
    for epoch in (slice(0, 20), slice(20, 40)):
        assert sorted(first.seen[epoch] + second.seen[epoch]) == list(range(SAMPLES))
    with alone(sync_every=3) as syncer:
        train(resumed, syncer.endpoint, 20, resume=6, share=(1, 2))
    assert len(second.seen) == 10 * BATCH and resumed.seen == second.seen[6 * BATCH :]


def test_a_fixed_share_continues_without_a_checkpoint(train: Train, nobody: str) -> None:
    whole, parts = Model(), [Model(), Model(), Model()]
    train(whole, nobody, 24, share=(1, 2))
    with alone(sync_every=3) as syncer:
        for model, steps in zip(parts, (6, 18, 24), strict=True):
            train(model, syncer.endpoint, steps, share=(1, 2))
    assert [sample for model in parts for sample in model.seen] == whole.seen


def test_a_second_learner_in_one_directory_is_refused_before_the_first_step(train: Train, nobody: str) -> None:
    for name in "aaba":
        with pytest.raises(KeyError, match="mine") if name == "a" else pytest.raises(ValueError, match="'a' would"):
            train(Model(fails_at=1), nobody, 3, learner_id=name)


@pytest.mark.parametrize("share", [None, "lease"])
def test_the_steps_the_samples_and_the_schedule_are_those_of_the_run(train: Train, share: Any, tmp_path: Path) -> None:
    models, rates = [Model(fails_at=4), Model()], []

    def schedule(optimizer: diloco.DiLoCoOptimizer) -> ExponentialLR:
        optimizer.register_step_post_hook(lambda *_: rates.append(optimizer.param_groups[0]["lr"]))
        return ExponentialLR(optimizer, 0.5)

    with alone(sync_every=3) as syncer:
        with pytest.raises(KeyError, match="mine"):
            train(models[0], syncer.endpoint, 10, share=share, schedule=schedule)
        (tmp_path / ".diloco-learner-a").unlink()
        train(models[1], syncer.endpoint, 10, share=share, schedule=schedule, learner_id="b")
    assert sorted(models[0].seen + models[1].seen) == list(range(SAMPLES))
    assert rates == pytest.approx([0.01 * 0.5**step for step in range(10)])


def test_two_learners_share_one_plan_in_a_run_with_shards(train: Train, tmp_path: Path) -> None:
    models = [Model(), Model()]
    with ExitStack() as stack:
        settings = {"sync_every": 3, "num_fragments": 2, "shutdown_s": 0.1}
        shards = [stack.enter_context(diloco.Syncer(shard=f"{at}/2", **settings)) for at in range(2)]
        address = ",".join(one.endpoint for one in shards)
        train(models[0], address, 4)
        (tmp_path / ".diloco-learner-a").unlink()
        train(models[1], address, 10, learner_id="b")
        status = diloco.status(address)
        assert run_export(address, tmp_path / "model.safetensors") == 0
    assert sorted(models[0].seen + models[1].seen) == list(range(SAMPLES))
    assert status["merged_tokens"] == {"a": 4 * BATCH * LENGTH, "b": 6 * BATCH * LENGTH}
    assert_equal(models[1].state_dict(), load_file(tmp_path / "model.safetensors"))


def test_a_second_learner_gets_a_folder_inside_the_one_that_lightning_has_chosen(nobody: str, tmp_path: Path) -> None:
    for name in "ab":
        learner = diloco.integrations.lightning.DiLoCoCallback(nobody, learner_id=name)
        trainer = lightning_trainer(learner, ModelCheckpoint(filename="own"), max_steps=1, default_root_dir=tmp_path)
        trainer.fit(Model(), DataLoader(ROWS, BATCH))
    assert {str(one.relative_to(tmp_path / "checkpoints")) for one in tmp_path.rglob("*.ckpt")} == {
        "own.ckpt",
        "b/own.ckpt",
    }


@DATA
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_restarted_learner_continues_its_share_of_a_stream(
    train: Train, data: Any, checkpoint: bool, nobody: str
) -> None:
    """It stops after 3 steps and after 6 more, and an epoch has 5."""
    whole, parts = Model(), [Model(), Model(), Model()]
    train(whole, nobody, 12, data, share=(1, 2))
    with alone(sync_every=3) as syncer:
        for model, (first, last) in zip(parts, [(0, 3), (3, 9), (9, 12)], strict=True):
            train(model, syncer.endpoint, last, data, first * checkpoint, share=(1, 2))
    assert [sample for model in parts for sample in model.seen] == whole.seen


@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_site_leases_its_data_and_continues_it(
    train: Train, checkpoint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    describe_launch(monkeypatch, site="lyon")
    monkeypatch.setenv("DILOCO_SHARE", "1/2")
    before, after = Model(), Model()
    with alone(sync_every=3) as first, alone(sync_every=3) as second:
        train(before, first.endpoint, 3, share=diloco.data.share())
        at, resume = (second, 3) if checkpoint else (first, 0)
        train(after, at.endpoint, 12, ROWS, resume, share=diloco.data.share())
    seen = before.seen + after.seen
    assert len(seen) == 12 * BATCH and len(set(seen[:SAMPLES])) == SAMPLES


def test_lightning_takes_a_share_loader_and_refuses_what_it_cannot_share(
    nobody: str, caplog: pytest.LogCaptureFixture
) -> None:
    def fit(loader: Any, **options: Any) -> list[int]:
        model, learner = Model(), diloco.integrations.lightning.DiLoCoCallback(nobody, **options)
        lightning_trainer(learner, max_epochs=1).fit(model, loader)
        return model.seen

    assert fit(ShareLoader(ROWS, (1, 2), BATCH, shuffle=False)) == list(range(1, SAMPLES, 2))
    assert "train on the same batches" not in caplog.text
    only_fives = WeightedRandomSampler([float(row == 5) for row in range(SAMPLES)], 4 * BATCH)
    assert fit(DataLoader(ROWS, BATCH, sampler=only_fives), share=(0, 2)) == [5] * 2 * BATCH
    with pytest.raises(ValueError, match=r"got one without a batch_size.*share=False"):
        fit(DataLoader(ROWS, None), share=(0, 2))
    with pytest.raises(ValueError, match="expected the share in one of the two"):
        fit(ShareLoader(ROWS, (1, 2)), share=(0, 2))
    with pytest.raises(ValueError, match=r"has ranks=\(1, 2\); expected \(0, 1\)"):
        fit(ShareLoader(ROWS, (1, 2), ranks=(1, 2)))


def test_lightning_continues_the_position_of_a_share_loader_in_its_checkpoint(tmp_path: Path) -> None:
    """Checkpoints of 0.5.0 have one wherever the callback had a share."""
    loaders = {None: ShareLoader(ROWS, (1, 2), BATCH, shuffle=False), (1, 2): DataLoader(ROWS, BATCH)}
    model, saved = Model(), tmp_path / "saved.ckpt"
    for (share, loader), steps in zip(loaders.items(), (3, 10), strict=True):
        with alone(sync_every=3) as syncer:
            learner = diloco.integrations.lightning.DiLoCoCallback(syncer.endpoint, share=share)
            (trainer := lightning_trainer(learner, max_steps=steps)).fit(model, loader, ckpt_path=share and saved)
            trainer.save_checkpoint(saved)
    assert model.seen == list(range(1, SAMPLES, 2))


def test_lightning_begins_at_the_users_position_and_does_not_return_to_it() -> None:
    models, loader = [Model(), Model()], ShareLoader(ROWS, (0, 1), BATCH, shuffle=False)
    with alone(sync_every=2) as syncer:
        for model in models:
            loader.load_state_dict(loader.state_dict() | {"position": 20})
            learner = diloco.integrations.lightning.DiLoCoCallback(syncer.endpoint, learner_id="a")
            lightning_trainer(learner, max_steps=2).fit(model, loader)
    assert models[0].seen + models[1].seen == list(range(20, 36))


def test_samples_count_where_the_trainer_finds_no_tokens(
    nobody: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = Model()
    model.main_input_name = "pixels"
    trainer = hf_trainer(model, tmp_path)
    learner = diloco.integrations.transformers.join(trainer, nobody)
    trainer.train()
    assert learner.optimizer.stats()["tokens"] == 7 * BATCH
    assert caplog.text.count("each sample counts as one token") == 1
    assert caplog.text.count("Tried to track the number of tokens") == 1
    hf_trainer(model, tmp_path, include_num_input_tokens_seen="all").train()  # This one is not a learner.
    assert caplog.text.count("Tried to track the number of tokens") == 1 + 7


# ---- the end of training ----


def halving(**settings: Any) -> diloco.Syncer:
    """Its global weights are never a learner's own."""
    return diloco.Syncer(
        preset="none", mode="lockstep", sync_every=4, num_fragments=2, outer_lr=0.5, shutdown_s=0.1, **settings
    )


def test_training_ends_with_all_work_merged_and_in_the_last_checkpoint(train: Train, tmp_path: Path) -> None:
    model = Model()
    with halving() as syncer:
        train(model, syncer.endpoint, 9)
        ledger, merged = syncer.status()["ledger"], syncer.weights()
    assert ledger["merged"] == ledger["processed"] == 2 * 9 * BATCH * LENGTH
    assert_equal(model.state_dict(), merged)
    if (tmp_path / "step=9.ckpt").exists():
        assert_equal(torch.load(tmp_path / "step=9.ckpt")["state_dict"], merged)
    else:
        assert_equal(load_file(tmp_path / "checkpoint-9" / "model.safetensors"), merged)


def test_training_follows_the_budget_and_stops_when_it_is_spent(train: Train) -> None:
    model, rates = Model(), []

    def schedule(optimizer: diloco.DiLoCoOptimizer) -> diloco.ProgressLR:
        optimizer.register_step_pre_hook(lambda *_: rates.append((optimizer.param_groups[0]["lr"], optimizer.progress)))
        return diloco.ProgressLR(optimizer, warmup=0, decay="linear", final=0)

    settings = {
        "preset": "none",
        "mode": "lockstep",
        "sync_every": 2,
        "num_fragments": 1,
        "overlap_steps": 0,
        "outer_lr": 0.5,
    }
    with diloco.Syncer(max_tokens=6 * BATCH * LENGTH, shutdown_s=0.1, **settings) as syncer:
        learner = train(model, syncer.endpoint, 100, schedule=schedule)
        assert_equal(model.state_dict(), syncer.weights())
    assert learner.optimizer.finished
    assert learner.optimizer.stats()["steps"] == 6
    assert [rate for rate, _ in rates] == pytest.approx([0.01 * (1 - progress) for _, progress in rates])
    assert rates[0][0] > rates[-1][0]


@pytest.mark.parametrize("fails", [False, True])
def test_only_a_regular_end_waits_and_as_long_as_asked(
    train: Train, fails: bool, nobody: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, close = [], diloco.DiLoCoOptimizer.close
    monkeypatch.setattr(diloco.DiLoCoOptimizer, "close", lambda me, *a, **k: (calls.append((a, k)), close(me, *a, **k)))
    if fails:
        with pytest.raises(KeyError, match="mine"):
            train(Model(fails_at=3), nobody, 5, finish_s=0.25)
    else:
        train(Model(), nobody, 5, finish_s=0.25)
    assert calls[0] == (((), {}) if fails else ((0.25,), {"finish": True}))
    with pytest.raises(ValueError, match="finish_s: expected at least 0 s"):
        train(Model(), nobody, 5, finish_s=float("nan"))


@pytest.mark.parametrize("stops_early", [False, True])
def test_loading_the_best_model_does_not_change_the_global_weights(
    stops_early: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The best checkpoint is the first one, since a greater loss is called better. An epoch has ten steps."""
    model = Model()
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    trainer = hf_trainer(model, tmp_path, max_steps=30, eval_strategy="epoch", save_strategy="epoch", **best)
    if stops_early:
        trainer.add_callback(transformers.EarlyStoppingCallback())
    with halving() as syncer, caplog.at_level(logging.WARNING, "diloco"):
        diloco.integrations.transformers.join(trainer, syncer.endpoint, share=False)
        trainer.train()
        ledger, merged = syncer.status()["ledger"], syncer.weights()
    assert ledger["merged"] == 2 * (20 if stops_early else 30) * BATCH * LENGTH
    assert_equal(model.state_dict(), load_file(tmp_path / "checkpoint-10" / "model.safetensors"))
    assert merged["net.bias"] > model.net.bias + 0.01  # training raises it
    assert [record.message for record in caplog.records if record.name == "diloco"] == []


def test_a_callback_saves_the_global_weights_in_mid_run(tmp_path: Path) -> None:
    trainer, merged = hf_trainer(Model(), tmp_path), {}

    class Saves(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == 6:
                merged.update(syncer.weights())
                with learner.optimizer.global_weights():
                    trainer.save_model(str(tmp_path / "global"))

    trainer.add_callback(Saves())
    with alone(sync_every=4) as syncer:
        learner = diloco.integrations.transformers.join(trainer, syncer.endpoint, evaluate_global=False)
        trainer.train()
    assert_equal(load_file(tmp_path / "global" / "model.safetensors"), merged)
    assert load_file(tmp_path / "checkpoint-6" / "model.safetensors")["net.bias"] > merged["net.bias"]


# ---- what is shown, and what is refused ----


@pytest.mark.parametrize("disable_tqdm", [False, True])
def test_a_log_line_shows_three_of_our_metrics(
    disable_tqdm: bool, nobody: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trainer = hf_trainer(Model(), tmp_path, logging_steps=7, disable_tqdm=disable_tqdm)
    learner = diloco.integrations.transformers.join(trainer, nobody)
    trainer.train()
    (line,) = [line for line in capsys.readouterr().out.splitlines() if "'loss'" in line]
    metrics = diloco.metrics.flatten(learner.optimizer.stats())
    shown = {name for name in metrics if f"'{name}'" in line}
    assert shown == {"sync/connected", "sync/contributions_merged", "goodput/fraction"}
    assert metrics.keys() <= trainer.state.log_history[0].keys()


def test_a_gradient_scaler_steps_the_wrapper(nobody: str, tmp_path: Path) -> None:
    trainer = hf_trainer(Model(), tmp_path, save_strategy="no")
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu")  # as fp16=True does on a GPU
    learner = diloco.integrations.transformers.join(trainer, nobody)
    trainer.train()
    stats = learner.optimizer.stats()
    assert (stats["steps"], stats["stepped_directly"]) == (7, 0)


def test_the_trainer_refuses_by_name(nobody: str, tmp_path: Path) -> None:
    join = diloco.integrations.transformers.join
    for optim in ("lomo", "galore_adamw_layerwise"):
        with pytest.raises(ValueError, match=f"cannot be a learner with optim='{optim}'"):
            join(hf_trainer(Model(), tmp_path, optim=optim), nobody)
    trainer = hf_trainer(Model(), tmp_path)
    join(trainer, nobody)
    with pytest.raises(ValueError, match="has joined a run already"):
        join(trainer, nobody)


def test_lightning_refuses_deepspeed_by_name(nobody: str) -> None:
    """The strategy starts only on a GPU, so the hook is called as fit() would call it."""
    learner = diloco.integrations.lightning.DiLoCoCallback(nobody)
    trainer = lightning_trainer(learner)
    trainer._accelerator_connector.strategy = DeepSpeedStrategy.__new__(DeepSpeedStrategy)
    with pytest.raises(ValueError, match=r"cannot be a learner with DeepSpeedStrategy.*Use ModelParallelStrategy"):
        learner.setup(trainer, Model(), "fit")


# ---- evaluation and restarts ----


@pytest.mark.parametrize("schedule_free", [False, True])
def test_evaluation_sees_the_global_weights_and_leaves_the_training_alone(tmp_path: Path, schedule_free: bool) -> None:
    """No round is merged before the end, so until then the global weights are the initial ones."""
    losses, models, figures = {}, {}, {}
    for on_global in (False, True):
        models[on_global] = model = Model()
        trainer = hf_trainer(model, tmp_path, eval_strategy="steps", eval_steps=3, eval_on_start=True)
        trainer.eval_dataset = {"rows": ROWS}
        trainer.optimizer = Averaging(model.parameters()) if schedule_free else None
        with alone(sync_every=1000) as syncer:
            options = {"learner_id": "a", "share": (0, 1), "evaluate_global": on_global}
            diloco.integrations.transformers.join(trainer, syncer.endpoint, **options)
            trainer.train()
            figures[on_global] = {name: one["value"] for name, one in syncer.status()["figures"].items()}
        losses[on_global] = [row["eval_rows_loss"] for row in trainer.state.log_history if "eval_rows_loss" in row]
    first, _, _, last = losses[False]
    assert len(set(losses[False])) == 4 and losses[True] == [first, first, first, last]
    assert figures == {False: {}, True: {"eval_rows_loss": pytest.approx(last)}}
    assert_equal(models[True].state_dict(), models[False].state_dict())


def test_a_checkpoint_has_the_weights_that_were_evaluated_and_keeps_the_local_ones(tmp_path: Path) -> None:
    trainer = hf_trainer(model := Model(), tmp_path, save_strategy="steps", save_steps=3)
    initial = {name: one.clone() for name, one in model.state_dict().items()}
    with alone(sync_every=1000) as syncer:
        diloco.integrations.transformers.join(trainer, syncer.endpoint, learner_id="a", evaluate_global=True)
        trainer.train()
    (checkpoint,) = tmp_path.rglob("checkpoint-3")
    torch.testing.assert_close(load_file(checkpoint / "model.safetensors"), initial, rtol=0, atol=0)
    local = torch.load(checkpoint / "optimizer.pt")["diloco"]["weights"]
    assert local and not any(one.equal(initial[name]) for name, one in local.items())


@pytest.mark.parametrize(("options", "steps"), [({}, 10), ({"recover": False}, 5)])
def test_a_launched_trainer_recovers_its_steps_and_rates_by_default(
    train: Train, options: dict[str, bool], steps: int, tmp_path: Path, monkeypatch: Any, caplog: Any
) -> None:
    describe_launch(monkeypatch, is_launched=True, run_dir=str(tmp_path))
    models, options = [Model(), Model()], options | {"schedule": lambda one: ExponentialLR(one, 0.5), "share": False}
    with alone(sync_every=5) as syncer:
        train(models[0], syncer.endpoint, 5, **options)
        again = train(models[1], syncer.endpoint, steps, **options).optimizer
    assert len(models[1].seen) == 5 * BATCH
    assert {int(state["step"]) for state in again.state.values()} == {steps}
    assert again.param_groups[0]["lr"] == pytest.approx(0.01 * 0.5**steps)
    assert ("[schedule-restarts]" in caplog.text) == ("recover" in options)
