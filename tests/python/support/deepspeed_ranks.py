"""Programs for ranks (island_ranks.py) with DeepSpeed in a loop of their own. It is also a script for diloco launch."""

import os
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from deepspeed_on_cpu import deepspeed, zero_config
from inner_scale import SCALE, told
from island_task import Here, program, say
from torch import nn

import diloco
from diloco.integrations._zero.partitions import Partitions
from diloco.integrations.deepspeed import join

PROBE = torch.arange(33)


class Model(nn.Module):
    """Its rows do not divide evenly. It has a scalar, a single long row, a tied and a frozen tensor, and a buffer."""

    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(7, 7).requires_grad_(False)
        torch.manual_seed(seed)
        self.scale, self.row = nn.Parameter(torch.tensor(0.5)), nn.Parameter(torch.randn(1, 7))
        self.embed, self.head = nn.Embedding(33, 7), nn.Linear(7, 33)
        self.hidden = nn.Sequential(nn.Linear(7, 18), nn.Tanh(), nn.Linear(18, 7))
        self.head.weight = self.embed.weight
        self.register_buffer("mean", torch.zeros(1))

    def forward(self, tokens):
        if torch.is_grad_enabled():
            self.mean.fill_(tokens[0])
        logits = self.head(self.hidden(self.frozen(self.embed(tokens) * self.scale + self.row)))
        return nn.functional.cross_entropy(logits.float(), (tokens + 1) % 33)


def adamw(tensors):
    trained = [one for one in tensors if one.requires_grad]
    groups = [{"params": [one for one in trained if (one.dim() == 2) == matrices]} for matrices in (True, False)]
    return torch.optim.AdamW(groups, lr=0.01)


def engine_of(model, optimizer=None, **config):
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    rank = str(dist.get_rank())
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE=str(dist.get_world_size()))
    config = zero_config(
        train_micro_batch_size_per_gpu=8, gradient_clipping=0, zero_allow_untested_optimizer=True, **config
    )
    return deepspeed.initialize(model=model, optimizer=optimizer or adamw(model.parameters()), config=config)[0]


def batch(seed):
    return torch.randperm(33, generator=torch.Generator().manual_seed(seed))[:8]


class Zero:
    def __init__(self, config, seed=0, **options):
        self.model = engine_of(Model(seed), **config)
        self.optimizer = join(self.model, tokens=lambda: 24 // dist.get_world_size(), **options)

    def step(self, tokens, factor=1.0):
        for _ in range(self.model.gradient_accumulation_steps()):
            self.model.backward(factor * (loss := self.model(tokens)))
            self.model.step()
        return loss.item()

    def moments(self, key):
        read = deepspeed.utils.safe_get_full_optimizer_state
        return [read(one, key).flatten() for one in self.model.parameters() if one.requires_grad]


class Plain:
    """The same mixed precision by hand."""

    def __init__(self, dtype, seed=0, **options):
        self.model = Model(seed).to(getattr(torch, dtype))
        self.model.mean = self.model.mean.float()
        self.masters = {one: nn.Parameter(one.float().clone()) for one in self.model.parameters() if one.requires_grad}
        inner = adamw(self.masters.values())
        inner.register_step_post_hook(lambda *_: [one.data.copy_(master) for one, master in self.masters.items()])
        self.optimizer = diloco.DiLoCoOptimizer(inner, self.model, masters=self.masters, tokens=lambda: 24, **options)

    def step(self, tokens, factor=1.0):
        (factor * (loss := self.model(tokens))).backward()
        for one, master in self.masters.items():
            master.grad, one.grad = one.grad.float(), None
        self.optimizer.step()
        return loss.item()

    def moments(self, key):
        return [self.optimizer.state[master][key].flatten() for master in self.masters.values()]


def learner_of(how, **options):
    return (Plain if isinstance(how, str) else Zero)(how, **options)


@torch.no_grad()
def probe(model):
    return model(PROBE).item()


@program
def zero_trains(how, data, **options):
    """All ranks have the same batch, so that their mean gradient is that of one process."""
    one = learner_of(how, **options)
    losses = [one.step(batch(data + step)) for step in range(10)]
    with one.optimizer.global_weights():
        losses.append(probe(one.model))
    losses += [one.step(batch(data + step)) for step in range(10, 12)]
    one.optimizer.close(finish=True)
    state = one.optimizer.learner.global_state_dict()
    say("done", losses=[*losses, probe(one.model)], sums={name: t.double().sum().item() for name, t in state.items()})


@program
def zero_rounds_rarely(copies_back, **options):
    """It counts the steps that round the masters once more. `copies_back` imitates how stage 3 offloads from a GPU."""

    def step_and_copy_back(zero, at, grad_scale):
        type(zero)._optimizer_step(zero, at)
        zero._reassign_or_swap_out_partitioned_parameters(at)

    kind = deepspeed.runtime.zero.stage3.DeepSpeedZeroOptimizer_Stage3
    with (
        mock.patch.object(kind, "_cpu_adam_step_and_copy_back", step_and_copy_back),
        mock.patch.object(kind, "_can_copy_back_from_cpu_adam", return_value=True),
        mock.patch.object(kind, "_grad_scale_for_cpu_adam", return_value=1.0 if copies_back else None),
    ):
        one = Zero({"stage": 3}, **options)
        with mock.patch.object(Partitions, "round", autospec=True, side_effect=Partitions.round) as rounds:
            losses = [one.step(batch(step)) for step in range(24)]
    one.optimizer.close()
    say("done", losses=losses, rounds=rounds.call_count)


@program
def zero_is_scaled(how, **options):
    """The scale arrives after two steps."""
    one = learner_of(how, **options)
    losses = [one.step(batch(step)) for step in range(2)]
    with told():
        losses += [one.step(batch(step)) for step in range(2, 8)]
    assert one.optimizer.stats()["inner_scale"] == SCALE._asdict()
    assert [group["lr"] for group in one.optimizer.param_groups] == [0.01] * 2
    one.optimizer.close()
    say("done", losses=losses)


@program
def zero_stays(how, **options):
    """It stays connected, because the digest of its batches travels with a heartbeat."""
    one = learner_of(how, **options)
    for step in range(8):
        one.step(batch(step))
    threading.Event().wait()


@program
def zero_hands_on(how, snapshot=None, **options):
    """Its moments stand still once it has some, and it gives them to others until it is drained."""
    one = learner_of(how, **options)
    recovery = one.optimizer.recover(snapshot=snapshot)
    for step in range(0 if recovery.step else 3):
        one.step(batch(step))
    for group in one.optimizer.param_groups:
        group["lr"], group["betas"] = 0.0, (1 - 1e-15, 1 - 1e-15)
    with pytest.raises(diloco.Drained):
        for step in range(10**9):
            one.step(PROBE, 0.0)
            time.sleep(0.01)  # leaves the cores to a learner that is starting
            if step == 8:
                moments = [each for key in ("exp_avg", "exp_avg_sq") for each in one.moments(key)]
                sums = [(each.double() * torch.arange(1, len(each) + 1)).sum().item() for each in moments]
                counted = min(int(state["step"]) for state in one.optimizer.state.values())
                say("moments", sums=sums, donors=recovery.learners, counted=counted, loss=probe(one.model))
    say("done")


@program
def zero_is_disturbed(stage, folder, **options):
    one = Zero({"stage": stage}, **options)
    engine, optimizer = one.model, one.optimizer
    one.step(PROBE)
    engine.save_checkpoint(folder)
    for _ in range(7):
        one.step(PROBE)
    trained = probe(engine)
    engine.load_checkpoint(folder)
    assert probe(engine) == trained
    with mock.patch.object(Partitions, "update_model", side_effect=AssertionError("a step gathers the model again")):
        one.step(PROBE), one.step(PROBE)
    trained = probe(engine)

    if Here.rank == 1:
        for state in engine.basic_optimizer.state.values():
            state["exp_avg"].fill_(torch.nan)
    for _ in range(16):
        one.step(PROBE)
    assert probe(engine) < trained

    states = [None, None]
    dist.all_gather_object(states, optimizer.state_dict())
    with pytest.raises(ValueError, match="that it saved itself"):
        optimizer.load_state_dict(states[0])
    optimizer.close()
    say("done")


@program
def zero_refuses(syncer):
    advice = r"ZeRO.*deepspeed\.join\(engine\)"
    for stage in (1, 2, 3):
        model = Model().bfloat16()
        with (
            pytest.raises(ValueError, match=advice),
            diloco.DiLoCoOptimizer(adamw(model.parameters()), model, syncer) as early,
        ):
            engine = engine_of(model, early, stage=stage)
            engine.backward(engine(PROBE))
            engine.step()
        with diloco.Learner(model := Model().bfloat16(), syncer) as early:
            engine = engine_of(model, stage=stage)
            with pytest.raises(ValueError, match=advice):
                early.step()
        with pytest.raises(ValueError, match=advice):
            diloco.Learner(model, syncer)
        with pytest.raises(ValueError, match=advice):
            diloco.DiLoCoOptimizer(engine.optimizer, engine, syncer)
    with join(engine, syncer) as optimizer:
        with pytest.raises(ValueError, match="already"):
            join(engine, syncer)
        with pytest.raises(RuntimeError, match=r"expected engine\.step"):
            optimizer.step()
    with pytest.raises(ValueError, match="with ZeRO stage 0"):
        join(engine_of(Model(), stage=0), syncer)
    offload = {"offload_optimizer": {"device": "cpu", "pin_memory": False}}
    engine = engine_of(Model(), stage=2, zero=offload, zero_force_ds_cpu_optimizer=False)
    engine.zero_offload_optimizer().ratio = 0.5
    with pytest.raises(ValueError, match="only partly offloaded"):
        join(engine, syncer)
    engine.zero_offload_optimizer().device = "nvme"  # DeepSpeed itself would have to compile its driver
    with pytest.raises(ValueError, match="with offload_optimizer to NVMe"):
        join(engine, syncer)
    say("done")


@program
def zero_refuses_features(syncer):
    def refused(engine, name):
        with pytest.raises(ValueError, match=f"cannot be a learner with {name}\\. "):
            join(engine, syncer)

    with mock.patch.object(deepspeed.get_accelerator(), "is_fp16_supported", return_value=True):
        refused(engine_of(Model(), stage=2, bf16={"enabled": False}, fp16={"enabled": True}), "fp16")
    config = zero_config(3, train_micro_batch_size_per_gpu=8)
    refused(deepspeed.initialize(model=Model(), config=config)[0], "no optimizer")
    config = zero_config(
        2, train_micro_batch_size_per_gpu=8, optimizer={"type": "Muon", "params": {"torch_adam": True}}
    )
    refused(deepspeed.initialize(model=Model(), config=config)[0], "Muon")

    # The others need more ranks, GPUs or a compiler. They are switched on in a finished engine.
    engine = engine_of(Model(), stage=3)
    zero, offload = engine._config.zero_config, deepspeed.runtime.zero.config.DeepSpeedZeroOffloadParamConfig
    quantized = [f"zero_quantized_{what}" for what in ("weights", "nontrainable_weights", "gradients")]
    for owner, attribute, value, name in [
        *((zero, name, True, name) for name in ("zenflow", "reflow", *quantized)),
        (zero, "zero_hpz_partition_size", 2, "zero_hpz_partition_size"),
        (zero, "offload_param", offload(device="nvme"), "offload_param to NVMe"),
        (engine.optimizer, "torch_autocast_gradscaler", object(), "fp16"),
        (engine, "pipeline_parallelism", True, "pipeline parallelism"),
        (engine, "mp_world_size", 2, "tensor parallelism"),
        (engine._config.tensor_parallel_config, "autotp_size", 2, "tensor parallelism"),
        (engine, "sequence_parallel_size", 2, "sequence parallelism"),
        (engine, "has_moe_layers", True, "expert parallelism"),
        (engine, "dp_world_size", 2, "a data-parallel group that lacks some ranks"),
        (engine._config.compile_config, "deepcompile", True, "DeepCompile"),
    ]:
        assert attribute in vars(owner)
        with mock.patch.dict(vars(owner), {attribute: value}):
            refused(engine, name)
    with pytest.raises(TypeError, match="returns first, got tuple"):
        join((engine, None), syncer)
    with pytest.raises(TypeError, match="leave out island="):
        join(engine, syncer, island=False)
    say("done")


def launched(folder):
    """Learner 0 has stage 2 and learner 1 stage 3. Their steps count little until the file `hurry` exists."""
    dist.init_process_group("gloo")
    index, rank = diloco.data.share()[0], dist.get_rank()
    engine = engine_of(Model(index), stage=2 + index)
    optimizer = join(engine, tokens=lambda: 10_000 if (folder / "hurry").exists() else 1)
    scheduler = diloco.ProgressLR(optimizer, warmup=0)
    recovery = optimizer.recover(shared={"scheduler": scheduler})
    (folder / f"pid-{index}-{rank}").write_text(str(os.getpid()))
    while not optimizer.finished:
        engine.backward(engine(batch(4 * engine.global_steps + 2 * index + rank)))
        engine.step()
        scheduler.step()
        time.sleep(0.02)  # leaves the cores to a learner that is starting
    optimizer.close(finish=True)
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        result = {"source": recovery.source, "lr": engine.get_lr(), "weights": engine.module.state_dict()}
        torch.save(result, folder / f"result-{index}-{rank}")


if __name__ == "__main__":
    launched(Path(sys.argv[1]))
