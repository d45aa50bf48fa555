"""What the run refuses to divide of a Lightning script."""

import pytest
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LearningRateMonitor, StochasticWeightAveraging
from lightning.pytorch.demos.boring_classes import BoringModel

from diloco.integrations._shared.manual_rates import methods_that_set_rate
from diloco.integrations.lightning import DiLoCoCallback

pytestmark = pytest.mark.frameworks


class Decays(BoringModel):
    def on_before_optimizer_step(self, optimizer):
        for group in optimizer.param_groups:
            group["lr"] = 1 - self.global_step / 100


class Prints(BoringModel):
    def on_before_optimizer_step(self, optimizer):
        print(self.global_step, optimizer.param_groups[0]["lr"])


@pytest.mark.parametrize(
    ("kind", "options", "callbacks", "why"),
    [
        (Decays, {}, [], r"Decays.on_before_optimizer_step\(\) sets from global_step"),
        (BoringModel, {"overfit_batches": 2}, [], "overfit_batches"),
        (BoringModel, {"reload_dataloaders_every_n_epochs": 1}, [], "reload_dataloaders"),
        (BoringModel, {}, [StochasticWeightAveraging(0.1)], "StochasticWeightAveraging"),
    ],
)
def test_what_cannot_follow_the_run_is_refused_before_the_first_step(kind, options, callbacks, why, nobody, tmp_path):
    callbacks = [DiLoCoCallback(nobody), *callbacks]
    trainer = Trainer(callbacks=callbacks, max_epochs=1, logger=False, default_root_dir=tmp_path, **options)
    with pytest.raises(ValueError, match=why):
        trainer.fit(kind())
    assert trainer.global_step == 0


@pytest.mark.parametrize("kind", [Prints, LearningRateMonitor])
def test_reading_the_rate_is_no_reason(kind):
    assert not list(methods_that_set_rate(kind, "global_step"))
