"""What the ranks of islands run in the tests of pipeline stages, of replicas that differ, and of the end of a run."""

import hashlib
import time
import zlib
from collections import OrderedDict
from contextlib import suppress
from itertools import count

import torch
from island_task import BATCH, Here, backward, batch, full, make_model, program, say, shard, wrap
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel

import diloco
from diloco._base import footprint
from diloco._base.launch import update_launch


class Pipeline:
    """make_model() in two stages of GPipe. With `inner` ("ddp" or "fsdp"), each stage has two ranks."""

    def __init__(self, inner="", seed=0):
        mesh = init_device_mesh("cpu", (2, Here.ranks // 2), mesh_dim_names=("stage", "data"))
        self.stage, self.column, self.columns = (
            mesh.get_local_rank("stage"),
            mesh.get_local_rank("data"),
            Here.ranks // 2,
        )
        layers = list(make_model(seed=seed).named_children())
        self.module = nn.Sequential(OrderedDict(layers[2:] if self.stage else layers[:2]))
        if inner == "ddp":
            self.module = DistributedDataParallel(self.module, process_group=mesh["data"].get_group())
        if inner == "fsdp":
            fully_shard(self.module, mesh=mesh["data"])
        rows = BATCH // self.columns // 2
        inputs = torch.empty(rows, 33, requires_grad=True) if self.stage else torch.empty(rows, 17)
        outputs = torch.empty(rows, 1 if self.stage else 33, requires_grad=True)
        stage = PipelineStage(
            self.module, self.stage, 2, torch.device("cpu"), inputs, outputs, group=mesh["stage"].get_group()
        )
        self.schedule = ScheduleGPipe(stage, 2, loss_fn=nn.functional.mse_loss)

    def wrap(self, inner, syncer, **options):
        """Every stage counts the batch that passes through it."""
        return diloco.DiLoCoOptimizer(inner, self.module, syncer, tokens=lambda: BATCH // self.columns, **options)

    def step(self, optimizer, number):
        inputs, targets = (one[self.column :: self.columns].contiguous() for one in batch(number))
        optimizer.zero_grad()
        if self.stage:
            self.schedule.step(target=targets)
        else:
            self.schedule.step(inputs)
        optimizer.step()


def weights_of(module):
    return {name.removeprefix("module."): full(p).tolist() for name, p in module.named_parameters()}


def moments_of(module, optimizer):
    return {
        name.removeprefix("module."): zlib.crc32(full(optimizer.state[p]["exp_avg"]).numpy().tobytes())
        for name, p in module.named_parameters()
        if optimizer.state.get(p)
    }


@program
def pipeline_in_lockstep(inner, syncer, steps):
    pipeline = Pipeline(inner)
    opt = pipeline.wrap(torch.optim.SGD(pipeline.module.parameters(), lr=0.1), syncer, learner_id="pipeline")
    say("joined")
    for step in range(steps):
        pipeline.step(opt, step)
    opt.close(finish=True)
    say("done", weights=weights_of(pipeline.module), stats=opt.stats())


@program
def pipeline_resumes(syncer, path, first):
    """Six steps in all, in a run that merges every four. The first incarnation makes five, and saves."""
    pipeline = Pipeline()
    file = f"{path}.{Here.rank}"
    if not first:
        pipeline.module.load_state_dict(torch.load(file)["model"])
    opt = pipeline.wrap(torch.optim.SGD(pipeline.module.parameters(), lr=0.1, momentum=0.9), syncer, learner_id="p")
    if not first:
        opt.load_state_dict(torch.load(file)["optimizer"])
    for step in range(5) if first else range(5, 8):
        pipeline.step(opt, step)
    opt.close()
    torch.save({"model": pipeline.module.state_dict(), "optimizer": opt.state_dict()}, file)
    say("done", weights=weights_of(pipeline.module), stats=opt.stats())


@program
def pipeline_recovers(syncer, steps, learner_id, snapshot=None):
    """Recovers, trains so many steps, then steps without gradients, which leaves the state as it is, until drained."""
    pipeline = Pipeline()
    opt = pipeline.wrap(torch.optim.AdamW(pipeline.module.parameters(), lr=0.01), syncer, learner_id=learner_id)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(opt, 0.99)
    recovery = opt.recover(shared={"scheduler": scheduler}, snapshot=snapshot)
    say("recovered", **recovery._asdict(), moments=moments_of(pipeline.module, opt), lr=opt.param_groups[0]["lr"])
    for step in range(steps):
        pipeline.step(opt, step)
        scheduler.step()
    say("trained", moments=moments_of(pipeline.module, opt), lr=opt.param_groups[0]["lr"])
    opt.zero_grad()
    try:
        while True:
            opt.step()
            time.sleep(0.01)  # the pace of a step
    except diloco.Drained:
        say("done")


def unfit_model(case):
    torch.manual_seed(0 if case == "renumbered_same_seed" else Here.rank)
    if case.startswith("renumbered"):
        module = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
        return module, PipelineStage(module, Here.rank, 2, torch.device("cpu"))
    if case == "some_names":
        own = "head" if Here.rank else "embed"
        return nn.ModuleDict({own: nn.Linear(4, 4), "layers": nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))}), None
    if case == "one_name":
        return nn.ParameterDict({name: torch.randn(4) for name in (f"own{Here.rank}", "scale")}), None
    options = {"use_orig_params": case == "fsdp1_original", "sharding_strategy": ShardingStrategy.FULL_SHARD}
    return FullyShardedDataParallel(make_model(), device_id=torch.device("cpu"), **options), None


@program
def unfit_models(cases, syncer=None):
    """Without a syncer: in collective mode."""
    for case in cases:
        module, _stage = unfit_model(case)
        before = [p.detach().clone() for p in module.parameters()]
        with_error = {}
        try:
            (diloco.Learner(module, syncer) if syncer else diloco.CollectiveLearner(module, preset="none")).close()
        except ValueError as error:
            with_error = {"text": str(error)}
        say("tried", case=case, kept=all(map(torch.equal, before, module.parameters())), **with_error)
    say("done")


@program
def pushes(syncer, case, steps):
    """Every step adds to the weights. What the ranks hold and add is up to the case."""
    names = ["tied", f"own{Here.rank}"] if case.startswith("tied") else [f"w{i:02}" for i in range(40)]
    torch.manual_seed(Here.rank if case == "other_seeds" else 0)
    dtype = {"bf16": torch.bfloat16, "complex": torch.complex64}.get(case, torch.float32)
    model = nn.ParameterDict({name: torch.randn(30, 20, dtype=dtype) for name in names})
    opt = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, syncer, tokens=lambda: 1)
    same, own = torch.Generator().manual_seed(7), torch.Generator().manual_seed(Here.rank)
    try:
        for Here.step in range(1, steps + 1):
            for p in model.values():
                p.grad = torch.randn(p.shape, generator=own if case in ("workers", "bf16") else same, dtype=dtype)
            if case == "opposite":
                model["w00"].grad *= 1 - 2 * Here.rank
            if case == "one_row_late" and Here.step > 20:
                model["w37"].grad[3] += 4 * Here.rank
            if case == "tied_apart":
                model["tied"].grad += Here.rank
            if case == "rounding":
                model["w00"].grad *= 1 + 1e-5 * Here.rank
            opt.step()
    except ValueError as error:
        say("raised", step=Here.step, text=str(error))
        opt.close()
    else:
        opt.close(finish=True)
    say("done", sums={name: float(p.detach().abs().sum()) for name, p in model.items()})


@program
def to_the_end(how, syncer, learner_id, step_s):
    model = shard(make_model(how), how)
    opt = wrap(model, how, "adamw", syncer, learner_id=learner_id)
    scheduler, seen = diloco.ProgressLR(opt), []
    while not opt.finished:
        if len(seen) == 1:  # The end of the budget waits only for learners that have made a step.
            Here.store.wait(["command"])
        opt.zero_grad()
        backward(model, len(seen), how)
        opt.step()
        scheduler.step()
        seen.append(opt.progress)
        time.sleep(step_s)
    seen.append(opt.progress)
    opt.close(finish=True)
    say("done", progress=seen, weights=weights_of(model), stats=opt.stats())


@program
def count_up(how, syncer, learner_id, steps):
    """Every step adds the same random matrix. Reports the traffic of the second half and the error of the weights."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(1000, 1203, bias=False), nn.Linear(1203, 300))
    start = [p.detach().clone() for p in model.parameters()]
    slopes = [torch.randn_like(p) for p in start]
    model = shard(model, how)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    opt = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id=learner_id, tokens=lambda: 1, join_timeout_s=60)
    Here.store.wait(["command"])
    traffic = []
    for step in range(1, steps + 1):
        for p, slope in zip(model.parameters(), slopes, strict=True):
            p.grad = distribute_tensor(-slope, p.device_mesh, p.placements) if isinstance(p, DTensor) else -slope
        opt.step()
        if step in (steps // 2, steps):
            traffic.append(opt.stats()["bytes_in"] + opt.stats()["bytes_out"])
    opt.close(finish=True)
    weights = list(opt.learner.anchor_state_dict(full=True).values())
    errors = [
        float((w - s - steps * slope).norm() / (steps * slope).norm())
        for w, s, slope in zip(weights, start, slopes, strict=True)
    ]
    digest = hashlib.sha256(b"".join(w.numpy().tobytes() for w in weights)).hexdigest()
    say("done", traffic=traffic[1] - traffic[0], numel=sum(map(torch.numel, start)), error=max(errors), digest=digest)


@program
def warms_up(how, syncer, state_by):
    """The first step has learning rate 0, and one rank has only zeros as gradients: the stage before a head of zeros,
    or the shard of an embedding whose rows are not in the batch."""
    pipeline = Pipeline() if how == "pipeline" else None
    model = pipeline.module if pipeline else fully_shard(nn.Embedding(4, 2), mesh=init_device_mesh("cpu", (2,)))
    if pipeline and pipeline.stage == 1:
        nn.init.zeros_(model[-1].weight)
    inner = torch.optim.SGD(model.parameters(), lr=0.0)
    opt = diloco.DiLoCoOptimizer(inner, model, syncer, tokens=lambda: 1)
    if state_by == "checkpoint":
        get_optimizer_state_dict(model, opt)
    else:
        for parameter in model.parameters():
            parameter.grad = torch.zeros_like(parameter)
        opt.step()
    for step in range(4):
        if pipeline:
            pipeline.step(opt, step)
        else:
            opt.zero_grad()
            model(torch.tensor([0])).sum().backward()
            opt.step()
        opt.param_groups[0]["lr"] = 0.1
    opt.close()
    say("done", stats=opt.stats())


@program
def at_a_joined_site(how, syncer, out, name="lyon.learner-0", large=False):
    """Trains until it is drained. It says what it has recovered, and the global weights with which it has left."""
    update_launch(site="lyon", run_id="a", run_dir=f"{out}/timeline-a")
    if large:
        update_launch(is_launched=True)
        footprint.LARGE = 1
    pipeline = Pipeline() if how == "pipeline" else None
    model = pipeline.module if pipeline else shard(make_model(how), how)
    inner = torch.optim.AdamW(model.parameters())
    opt = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id=name, split_replicas=how == "split")

    def second_moments():
        return [full(state["exp_avg_sq"]).flatten().tolist() for state in opt.state.values()][-4:]

    say(
        "recovered",
        source=opt.recover(data=diloco.data.ShareLoader(range(99), batch_size=1, share=(0, 1))).source,
        moments=second_moments(),
    )
    with suppress(diloco.Drained):
        for step in count():
            if step < 8 and pipeline:
                pipeline.step(opt, step)
                continue
            if step < 8:
                backward(model, step, how)
            if step == 8:
                say("trained", moments=second_moments())
            opt.step()
            opt.zero_grad()
            time.sleep(0.01)
    weights = opt.learner._runtime.replica.anchors.state_dict(full=True)
    say("done", sums={name: zlib.crc32(values.numpy().tobytes()) for name, values in weights.items()})
