"""DiLoCoCallback in a Lightning Trainer: from an unchanged module's first step to a resumed run, and how it ends."""

from __future__ import annotations

import csv
import logging
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from described import describe_launch
from framework_learner import BATCH, data
from inner_scale import BETAS, SCALE, told
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from recovering import while_it_stands
from torch.utils.data import DataLoader
from toys import alone, small_model

import diloco
from diloco.integrations.lightning import DiLoCoCallback, count_tokens


class Module(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = small_model()
        self.losses: list[float] = []

    def training_step(self, batch: Any, _: int) -> torch.Tensor:
        loss = torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])
        self.losses.append(loss.item())
        return loss

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


class Ends(Callback):
    """Does something in the middle of a fit."""

    def __init__(self, step: int, act: Callable[[], Any]) -> None:
        self.step, self.act = step, act

    def on_train_batch_end(self, trainer: Trainer, *_: Any) -> None:
        if trainer.global_step == self.step:
            self.act()


def fit(
    *callbacks: Callback, module: Module | None = None, ckpt_path: str | None = None, **options: Any
) -> tuple[Trainer, Module]:
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    quiet |= {"enable_model_summary": False, "accelerator": "cpu", "devices": 1, "max_steps": 20}
    module = module or Module()
    trainer = Trainer(callbacks=list(callbacks), **quiet | options)
    trainer.fit(module, DataLoader(data(1, 1000), batch_size=BATCH), ckpt_path=ckpt_path)
    return trainer, module


def test_wraps_counts_and_leaves() -> None:
    """H = 5, 20 steps of 4 micro-batches: 4 rounds; the scheduler was made on the inner optimizer and goes on."""
    with alone(sync_every=5) as syncer:
        callback = DiLoCoCallback(syncer.endpoint, learner_id="a")
        fit(callback, accumulate_grad_batches=4)
        assert syncer.status()["rounds_merged"] == 4
    stats = callback.optimizer.stats()
    assert (stats["state"], stats["steps"], stats["tokens"]) == ("closed", 20, 80 * BATCH)
    assert callback.optimizer.param_groups[0]["lr"] == pytest.approx(0.005 * (1 + math.cos(math.pi * 19 / 20)))


def test_the_best_checkpoint_outlives_an_error_but_not_the_end_of_training(syncer, tmp_path, monkeypatch) -> None:
    class Worsens(Module):
        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            self.log("badness", float(self.global_step))
            return super().training_step(batch, index)

    def best_of(*more: Callback, **options: Any) -> str:
        saver = ModelCheckpoint(tmp_path / "saved", "{step}", monitor="badness", every_n_train_steps=4)
        joined = DiLoCoCallback(run.endpoint, learner_id="a", recover=True, join_timeout_s=100)
        fit(joined, saver, *more, module=Worsens(), enable_checkpointing=True, **options)
        return Path(saver.best_model_path).stem

    run = syncer(mode="lockstep", sync_every=4)
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    with pytest.raises(ZeroDivisionError):
        best_of(Ends(10, lambda: 1 / 0))
    assert (best_of(), best_of(max_steps=30)) == ("step=4", "step=24")


def test_trains_as_a_bare_trainer_does(nobody: str) -> None:
    _, bare = fit(gradient_clip_val=1.0)
    _, joined = fit(DiLoCoCallback(nobody, share=False), gradient_clip_val=1.0)
    assert joined.losses == bare.losses


def test_its_update_is_scaled_and_its_training_step_sees_the_scripts_settings(nobody: str) -> None:
    class WithSettings(Module):
        def __init__(self, **settings: Any) -> None:
            super().__init__()
            self.settings = settings

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            assert self.settings.items() <= self.trainer.optimizers[0].param_groups[0].items()
            return super().training_step(batch, index)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), **self.settings)

    _, bare = fit(module=WithSettings(lr=0.01 * SCALE.rate, betas=BETAS))
    with told():
        _, joined = fit(DiLoCoCallback(nobody, share=False), module=WithSettings(lr=0.01, betas=(0.9, 0.999)))
    assert joined.losses == bare.losses


def test_our_metrics_reach_its_loggers(nobody: str, tmp_path: Path) -> None:
    fit(DiLoCoCallback(nobody, share=False), logger=CSVLogger(tmp_path, name="run", version=0), log_every_n_steps=5)
    with open(tmp_path / "run" / "version_0" / "metrics.csv") as file:
        lines = [line for line in csv.DictReader(file) if line["train/steps"]]
    assert [float(line["train/steps"]) for line in lines] == [5, 10, 15, 20]
    assert [line["step"] for line in lines] == ["5", "10", "15", "20"]
    assert all(float(line["goodput/wall_s"]) > 0 for line in lines)


def test_the_loss_is_reported_undivided(nobody: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[float] = []
    monkeypatch.setattr(diloco.Learner, "report_loss", lambda _, loss: reported.append(float(loss)))
    _, module = fit(DiLoCoCallback(nobody, share=False), max_steps=2, accumulate_grad_batches=3)
    assert len(reported) == 6 and reported == pytest.approx(module.losses)


@pytest.mark.parametrize("resumed", [False, True])
def test_a_returning_learner_goes_on_at_the_donors_step(syncer: Any, tmp_path: Path, resumed: bool) -> None:
    live, saved, ends = syncer(sync_every=4, num_fragments=2), str(tmp_path / "saved.ckpt"), []
    fit(max_steps=6)[0].save_checkpoint(saved)
    donor, back = (DiLoCoCallback(live.endpoint, learner_id=name, share=False, recover=True) for name in "ab")
    returns = Ends(12, lambda: ends.extend(while_it_stands(donor.optimizer, lambda: fit(back))))
    fit(donor, returns, ckpt_path=saved if resumed else None)
    trainer, module = ends
    assert (trainer.global_step, len(module.losses)) == (20, 8)
    assert back.optimizer.param_groups[0]["lr"] == pytest.approx(0.0, abs=1e-9)
    assert {state["step"].item() for state in back.optimizer.state.values()} == {20}


def test_save_and_resume(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with alone(sync_every=5) as syncer, caplog.at_level(logging.WARNING, "diloco"):
        trainer, _ = fit(DiLoCoCallback(syncer.endpoint, learner_id="a"), max_steps=6)
        trainer.save_checkpoint(tmp_path / "saved.ckpt")
        saved = torch.load(tmp_path / "saved.ckpt", weights_only=True)
        assert saved["optimizer_states"][0]["diloco"]["steps"] == 6
    with alone(sync_every=5) as syncer:
        callback = DiLoCoCallback(syncer.endpoint, learner_id="a")
        started: list[dict[str, torch.Tensor]] = []

        class Start(Callback):
            def on_train_start(self, *_: Any) -> None:
                started.append(callback.optimizer.learner.anchor_state_dict())

        fit(callback, Start(), max_steps=12, ckpt_path=str(tmp_path / "saved.ckpt"))
        stats = callback.optimizer.stats()
        assert syncer.status()["rounds_merged"] == 2  # after five steps, and for the last one
    assert (stats["steps"], stats["total_steps"]) == (6, 12)
    assert all(torch.equal(started[0][name], values) for name, values in saved["state_dict"].items())
    assert "weights were loaded into a model that is in a run" not in caplog.text


@pytest.mark.parametrize(("share", "steps"), [(False, 5), (None, 10)])
def test_fit_may_be_called_again(share: bool | None, steps: int) -> None:
    with alone(sync_every=5) as syncer:
        callback = DiLoCoCallback(syncer.endpoint, learner_id="a", share=share)
        module = Module()
        for limit in 5, steps:
            fit(callback, module=module, max_steps=limit)
            assert callback.optimizer.stats()["state"] == "closed"
        assert (syncer.status()["rounds_merged"], len(module.losses)) == (2, 10)


def test_a_trainer_goes_on_with_more_epochs() -> None:
    with alone(sync_every=5) as syncer:
        trainer, module = fit(DiLoCoCallback(syncer.endpoint), max_steps=-1, max_epochs=1)
        trainer.fit_loop.max_epochs = 2
        trainer.fit(module, DataLoader(data(1, 1000), batch_size=BATCH))
    assert (len(module.losses), trainer.current_epoch) == (250, 2)


def test_a_second_fit_reports_each_validation_once(monkeypatch: pytest.MonkeyPatch) -> None:
    class Validated(Module):
        def validation_step(self, batch: Any, _: int) -> None:
            self.log("epochs", float(self.current_epoch))

    reported: list[tuple[str, float]] = []
    monkeypatch.setattr(diloco.DiLoCoOptimizer, "report", lambda _, *metric: reported.append(metric))
    module, loader = Validated(), DataLoader(data(1, 5 * BATCH), batch_size=BATCH)
    with alone(sync_every=5) as syncer:
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "accelerator": "cpu"}
        trainer = Trainer(callbacks=[DiLoCoCallback(syncer.endpoint, share=False)], **quiet)
        for epochs in 1, 2:
            trainer.fit_loop.max_epochs = epochs
            trainer.fit(module, loader, loader)
    assert reported == [("epochs", 0.0), ("epochs", 1.0)]


def test_an_exception_ends_in_a_goodbye(syncer: Callable[..., Any]) -> None:
    s = syncer()
    callback = DiLoCoCallback(s.endpoint)

    def fail() -> None:
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        fit(callback, Ends(3, fail))
    assert callback.optimizer.stats()["state"] == "closed"
    s.wait_for("leave")


def test_sigterm_ends_in_a_goodbye(syncer: Callable[..., Any]) -> None:
    """F082: Lightning has a handler of its own and ends fit() with an exception; the callback closes."""
    s = syncer()
    callback = DiLoCoCallback(s.endpoint)
    with pytest.raises(SystemExit):
        fit(callback, Ends(3, lambda: os.kill(os.getpid(), signal.SIGTERM)))
    assert callback.optimizer.stats()["state"] == "closed"
    assert callback.optimizer.stats()["steps"] < 20
    s.wait_for("leave")


def test_sigterm_ends_the_wait_for_the_last_merge(syncer: Callable[..., Any]) -> None:
    """The syncer is frozen, so that merge does not come, and the default limit is longer than this test's."""
    s = syncer(heartbeat_timeout_s=600)
    callback = DiLoCoCallback(s.endpoint)

    def terminate_while_it_waits() -> None:
        while (
            callback.optimizer.stats()["steps"] < 3
            or getattr(signal.getsignal(signal.SIGTERM), "__name__", "") != "end"
        ):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGTERM)

    def freeze() -> None:
        s.pause()
        threading.Thread(target=terminate_while_it_waits, daemon=True).start()

    with pytest.raises(SystemExit):
        fit(callback, Ends(1, freeze), max_steps=3)
    s.resume()
    assert (callback.optimizer.stats()["state"], callback.optimizer.stats()["steps"]) == ("closed", 3)


def test_several_optimizers_are_one_if_the_module_wraps_them(nobody: str) -> None:
    class Wrapped(Module):
        def configure_optimizers(self) -> Any:
            matrices, vectors = ([p for p in self.parameters() if p.dim() == n] for n in (2, 1))
            inner = [torch.optim.SGD(matrices, lr=0.1), torch.optim.AdamW(vectors, lr=0.01)]
            return diloco.DiLoCoOptimizer(inner, self, nobody)

    module = Wrapped()
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    callback = DiLoCoCallback()
    fit(callback, module=module)
    assert callback.optimizer.stats()["steps"] == 20
    assert not any(torch.equal(tensor, before[name]) for name, tensor in module.state_dict().items())


def test_refuses_what_cannot_be_one_learner(nobody: str) -> None:
    class Two(Module):
        def configure_optimizers(self) -> Any:
            return [torch.optim.SGD([parameter], lr=0.1) for parameter in self.net[0].parameters()]

        def training_step(self, *_: Any) -> None:
            pass

    module = Two()
    module.automatic_optimization = False
    with pytest.raises(ValueError, match="expected one optimizer from configure_optimizers"):
        fit(DiLoCoCallback(nobody, share=False), module=module)

    class Wrapped(Module):
        def configure_optimizers(self) -> Any:
            return diloco.DiLoCoOptimizer(torch.optim.SGD(self.parameters(), lr=0.1), self, nobody)

    with pytest.raises(ValueError, match="given learner_id; expected the options in one of the two places"):
        fit(DiLoCoCallback(learner_id="a"), module=Wrapped())
    with pytest.raises(RuntimeError, match="expected a call of fit"):
        _ = DiLoCoCallback().optimizer


@pytest.mark.parametrize(
    ("batch", "tokens"),
    [
        ({"labels": torch.zeros(3), "input_ids": torch.zeros(3, 5, dtype=torch.long)}, 15),
        ([torch.zeros(3, 5, dtype=torch.long), torch.zeros(3)], 15),
        ([torch.zeros(3, 5), torch.zeros(3)], 3),
        (((torch.zeros(3, 5),), "x"), 3),
        ({"image": torch.zeros(4, 3, 8, 8)}, 4),
        (torch.zeros(7, dtype=torch.long), 7),
        (torch.tensor(1.0), 1),
    ],
)
def test_counts_tokens_of_usual_batches(batch: Any, tokens: int) -> None:
    assert count_tokens(batch) == tokens


def test_says_so_where_it_cannot_count() -> None:
    with pytest.raises(TypeError, match=r"begins with a str; expected a tensor. Give DiLoCoCallback\(tokens=...\)"):
        count_tokens(["text"])
