"""However a launch of Lightning ends, it leaves the global weights as a checkpoint."""

import runpy
import signal

import pytest
import torch
from launch import run_diloco
from launched import SMALL, logs, training
from safetensors.torch import load_file

SCRIPT = """
import sys, torch, diloco
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn

class Module(LightningModule):
    def __init__(self, width):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Linear(width, 4), nn.Linear(4, 2))
        for frozen in self.net[0].requires_grad_(False).parameters():
            frozen.copy_(torch.arange(frozen.numel()).view_as(frozen))

    def configure_model(self):
        if self.device_mesh:
            torch.distributed.fsdp.fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

if __name__ == "__main__":
    ranks, steps = map(int, sys.argv[1:])
    Trainer(
        accelerator="cpu", devices=ranks, strategy=ModelParallelStrategy(2, 1) if ranks > 1 else "auto",
        max_steps=steps, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        callbacks=[diloco.integrations.lightning.DiLoCoCallback(share=diloco.data.share())],
    ).fit(Module(6), torch.utils.data.DataLoader(torch.arange(4096.0).sin().view(-1, 4), 8))
"""


@pytest.mark.frameworks
@pytest.mark.parametrize(("ending", "ranks"), [("budget", 1), ("script", 1), ("ctrl-c", 1), ("stop", 2)])
def test_lightning_loads_the_global_weights(program, warm_starts, tmp_path, ending, ranks):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    out, budget, steps = tmp_path / "run", 200 if ending == "budget" else 0, 20 if ending == "script" else 10**9
    options = ["--learners", 1, "--ranks", ranks, *SMALL, "--max-tokens", budget, "--out", "run"]
    launcher = program("launch", *options, script, ranks, steps, module="diloco", cwd=tmp_path)
    training(out, "learner-0")
    if ending == "ctrl-c":
        launcher.send_signal(signal.SIGINT)
    if ending == "stop":
        assert run_diloco("stop", out).returncode == 0
    assert launcher.wait() == (130 if ending == "ctrl-c" else 0), launcher.tail() + logs(out)
    assert 'Module.load_from_checkpoint("run/model/model.ckpt")' in launcher.stdout_lines[-1]
    loaded = runpy.run_path(str(script))["Module"].load_from_checkpoint(out / "model/model.ckpt").state_dict()
    frozen = {"net.0.weight": torch.arange(24.0).view(6, 4), "net.0.bias": torch.arange(6.0)}
    torch.testing.assert_close(dict(loaded), load_file(out / "model.safetensors") | frozen, rtol=0, atol=0)
