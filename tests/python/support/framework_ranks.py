"""Programs for ranks (island_ranks.py) that run the Trainers of transformers and Lightning."""

from __future__ import annotations

import os
from typing import Any

import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator, PartialState
from accelerate.utils import DistributedType, FullyShardedDataParallelPlugin
from deepspeed_on_cpu import deepspeed, zero_config
from island_task import Here, full, program, say
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch import Trainer as LightningTrainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import FSDPStrategy, ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, PrinterCallback, Trainer, TrainingArguments

from diloco.integrations.lightning import DiLoCoCallback
from diloco.integrations.transformers import join

transformers.logging.set_verbosity_error()

SAMPLES, LENGTH, BATCH = 96, 6, 4  # BATCH samples are one micro-batch of an island, and a step has two
ROWS = torch.cat([torch.arange(SAMPLES)[:, None], torch.arange(SAMPLES)[:, None] * torch.arange(1, LENGTH) % 31], 1)


def as_under_torchrun() -> None:
    os.environ["HF_HUB_OFFLINE"] = "1"
    if Here.ranks > 1:
        rank, ranks = str(Here.rank), str(Here.ranks)
        os.environ.update(RANK=rank, LOCAL_RANK=rank, GROUP_RANK="0", WORLD_SIZE=ranks, LOCAL_WORLD_SIZE=ranks)
        # The process group exists already, so no library opens this address.
        os.environ.update(TORCHELASTIC_RUN_ID="none", MASTER_ADDR="127.0.0.1", MASTER_PORT="0")


def decay(optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))


def report(model: nn.Module, optimizer: Any, seen: list[int], folder: str) -> None:
    sharded = any(type(p).__name__ in ("DTensor", "Span") for p in optimizer.param_groups[0]["params"])
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        weights = {name: full(tensor).clone() for name, tensor in model.state_dict().items()}
    torch.save(weights, f"{folder}/weights-{Here.rank}.pt")
    stats = optimizer.stats()
    say("done", seen=seen, sharded=sharded, steps=stats["total_steps"], tokens=stats["total_tokens"])


def llama(how: str, folder: str) -> LlamaForCausalLM:
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=SAMPLES, max_position_embeddings=LENGTH, **sizes))
    if not how.startswith("loaded"):
        return model
    from transformers.distributed import DistributedConfig

    model.save_pretrained(f"{folder}/initial")
    dist.barrier()
    if how == "loaded_tp":
        Accelerator.multi_device = True  # accelerate admits tensor parallelism only on accelerators
    config = DistributedConfig(tp_size=2) if how == "loaded_tp" else DistributedConfig(fsdp_size=2)
    return LlamaForCausalLM.from_pretrained(f"{folder}/initial", distributed_config=config)


def select_fsdp(trainer: Trainer, state_dict_type: str, version: int = 2) -> None:
    """accelerate selects FSDP only on accelerators. This makes the same selection on the CPU; all else is its own."""
    state = trainer.accelerator.state
    state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
    state.fsdp_plugin = FullyShardedDataParallelPlugin(
        fsdp_version=version,
        auto_wrap_policy="transformer_based_wrap",
        state_dict_type=state_dict_type,
        sync_module_states=False,
    )
    trainer.is_fsdp_enabled = True


def with_deepspeed(how: str) -> dict[str, Any]:
    auto = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    config = zero_config(int(how[4]), **dict.fromkeys(auto, "auto"))
    if how.endswith("configured"):
        config["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
        config["scheduler"] = {"type": "WarmupLR", "params": {"warmup_max_lr": "auto", "warmup_num_steps": 6}}
    return {"deepspeed": config, "bf16": True, "warmup_steps": 6}


@program
def hugging_face(how: str, syncer: str, name: str, share: list[int], folder: str, resume: bool = False) -> None:
    """8 samples a step for one epoch; it evaluates, and saves after the fourth step."""
    as_under_torchrun()
    data = [{"input_ids": row, "labels": row} for row in ROWS]
    arguments = TrainingArguments(
        folder,
        num_train_epochs=1,
        per_device_train_batch_size=BATCH if how == "loaded_tp" else BATCH // Here.ranks,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        save_strategy="no" if how.startswith("loaded") else "steps",
        save_steps=4,
        eval_strategy="steps",
        eval_steps=3,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        ddp_backend="gloo" if Here.ranks > 1 else None,
        **(with_deepspeed(how) if how.startswith("zero") else {}),
    )
    seen: list[int] = []

    class Recording(Trainer):
        def training_step(self, model: nn.Module, inputs: dict[str, Any], *more: Any) -> torch.Tensor:
            seen.extend(inputs["input_ids"][:, 0].tolist())
            return super().training_step(model, inputs, *more)

    trainer = Recording(model=llama(how, folder), args=arguments, train_dataset=data, eval_dataset=data[:4])
    trainer.remove_callback(PrinterCallback)
    if how.startswith("fsdp"):
        kind = "SHARDED_STATE_DICT" if how == "fsdp2_shards" else "FULL_STATE_DICT"
        select_fsdp(trainer, kind, version=int(how[4]))
    assert trainer.is_deepspeed_enabled == how.startswith("zero")
    options = {"recover": True} if how.endswith("configured") else {"schedule": decay}
    learner = join(trainer, syncer, learner_id=name, share=tuple(share), **options)
    trainer.train(resume_from_checkpoint=f"{folder}/checkpoint-4" if resume else None)
    trainer.save_model(f"{folder}/final")
    report(trainer.model, learner.optimizer, seen, folder)


class Module(LightningModule):
    def __init__(self, how: str) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.how, self.seen = how, list[int]()
        self.net = nn.Sequential(nn.Linear(LENGTH, 8), nn.Tanh(), nn.Linear(8, 2))

    def configure_model(self) -> None:
        if self.how == "tp":
            plan = {"0": ColwiseParallel(), "2": RowwiseParallel()}
            parallelize_module(self.net, self.device_mesh["tensor_parallel"], plan)
        elif self.how.startswith("fsdp2"):
            fully_shard(self.net[0], mesh=self.device_mesh["data_parallel"])
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def loss(self, rows: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(self.net(rows / 31), rows[:, 1:3].sin())

    def training_step(self, rows: torch.Tensor, _: int) -> torch.Tensor:
        self.seen += rows[:, 0].tolist()
        return self.loss(rows)

    def validation_step(self, rows: torch.Tensor, _: int) -> None:
        self.loss(rows)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.01)


class FSDP1OnTheCPU(FSDPStrategy):
    """Lightning asks for a GPU only when it is given the class itself."""


@program
def lightning(how: str, syncer: str, name: str, share: list[int], folder: str, resume: bool = False) -> None:
    """The same schedule. Its DataLoader does not shuffle, which Lightning would change under DDP."""
    as_under_torchrun()
    strategy: Any = {"alone": "auto", "ddp": "ddp", "fsdp1": FSDP1OnTheCPU()}.get(how) or ModelParallelStrategy(
        data_parallel_size=1 if how == "tp" else 2,
        tensor_parallel_size=2 if how == "tp" else 1,
        save_distributed_checkpoint=how != "fsdp2",
    )
    learner, module = DiLoCoCallback(syncer, learner_id=name, share=tuple(share), schedule=decay), Module(how)
    saves = ModelCheckpoint(folder, "{step}", every_n_train_steps=2, save_top_k=-1, enable_version_counter=False)

    class Report(Callback):
        def on_train_end(self, *_: Any) -> None:
            report(module, learner.optimizer, module.seen, folder)

    trainer = LightningTrainer(
        accelerator="cpu",
        devices=Here.ranks,
        strategy=strategy,
        max_epochs=1,
        accumulate_grad_batches=2,
        callbacks=[learner, Report(), saves],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    loader = DataLoader(ROWS, batch_size=BATCH if how == "tp" else BATCH // Here.ranks)
    trainer.fit(module, loader, DataLoader(ROWS[:4]), ckpt_path=f"{folder}/step=4.ckpt" if resume else None)
