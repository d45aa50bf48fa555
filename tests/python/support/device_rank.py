"""One process of test_device.py, on the mock device or on a GPU. Its argument is the order, as JSON.

Every step adds the same small integers to the weights, so all sums are exact. With an outer step of half the
pseudo-gradient, the final weights are half of all steps' sum, whenever the rounds took place.
"""

import ctypes
import json
import logging
import os
import re
import sys
import time
import zlib
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import mock_device
import torch
from launched import until
from torch import distributed, nn

import diloco
from diloco._base.launch import update_launch
from diloco._base.light import light
from diloco._checkpoint.store import Store
from diloco._learner.device_defaults import device_defaults
from diloco._model.state.serialise import tensors_in, unpack

PATIENCE_S = 120


def say(event, **more):
    print(json.dumps({"event": event, **more}), flush=True)


class Counter(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)
        self.increments = [increment_of(weight) for weight in self.weights]

    def forward(self):
        return -sum(
            (weight * one.to(weight.device)).sum() for weight, one in zip(self.weights, self.increments, strict=True)
        )


def increment_of(tensor):
    generator = torch.Generator("cpu").manual_seed(tensor.numel())
    return torch.randint(-1, 2, tensor.shape, generator=generator, device="cpu").to(tensor.dtype)


def odd_tensors(device):
    """One of every kind that a fragment may hold."""
    return {
        "embed.weight": torch.zeros(1201, 250).to(device),  # split into rows
        "transposed": torch.zeros(130, 301).to(device).t(),
        "channels_last": torch.zeros(33, 17, 5, 7).to(device).permute(0, 3, 1, 2),
        "half": torch.zeros(77, 129, dtype=torch.bfloat16).to(device),
        "double": torch.zeros(301, dtype=torch.float64).to(device),
        "scalar": torch.zeros(()).to(device),
        "on_host": torch.zeros(50, 31),
        **{f"layer{index}": torch.zeros(200, 201 + index).to(device) for index in range(4)},
    }


def wrong_elements(tensors, steps):
    wrong = 0
    for tensor in tensors:
        expected = increment_of(tensor) * steps / 2
        if hasattr(tensor, "to_local"):  # FSDP2 gives each rank a chunk of the rows, or none
            chunks = (*expected.chunk(distributed.get_world_size()), expected[:0])
            tensor, expected = tensor.to_local(), chunks[distributed.get_rank()]
        wrong += int((tensor.detach().cpu() != expected).sum())
    return wrong


class Waits:
    """Counts the waits inside step boundaries. Between two, the device, the worker and the syncer get the time they
    need, as they would in a real step."""

    def __init__(self, learner, device):
        self.learner, self.mock, self.of_steps = learner, device == "mock", []

    def count(self):
        return self.learner.stats()["device_waits"] + (torch.ops.mock.waits() if self.mock else 0)

    def during(self, boundary):
        before = self.count()
        boundary()
        self.of_steps.append(self.count() - before)
        self.rest()

    def rest(self):
        # The worker goes first. If training's stream had run already, a missing wait for it would not show.
        until(lambda: self.learner.stats()["device_backlog"] == 0)
        torch.accelerator.current_stream().synchronize()
        until(self.at_rest)

    def at_rest(self):
        """The worker is idle, and the syncer has heard of the step and merged what it was sent. An island's other ranks
        wait for rank 0 in the next step."""
        own = self.learner.stats()
        if own["device_backlog"] > 0 or own["rank"] > 0:
            return own["device_backlog"] == 0
        status = diloco.status(own["syncer"])
        merged = status["rounds_merged"] >= self.learner.stats()["contributions_sent"]
        return merged and max(row["clock"] for row in status["learners"]) >= own["clock"]


def peaks(device):
    """Bytes on the device and pinned bytes since the last call."""
    if device == "mock":
        return torch.ops.mock.take_device_peak(), torch.ops.mock.take_pinned_peak()
    peak = torch.cuda.max_memory_allocated(), torch.cuda.host_memory_stats().get("allocated_bytes.peak", 0)
    torch.cuda.reset_peak_memory_stats()
    return peak


def passes(learner):
    return {place: learner.stats()[f"device_{place}_passes"] for place in ("kernel", "host")}


def moves(device):
    model = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
    model.tied, model.level = model.weight, nn.Buffer(torch.ones(3))
    weight, buffer, view, strides = model.weight, model.level, model.weight.detach(), model.weight.stride()
    weight.grad = gradient = torch.ones_like(weight)
    model.to(device)
    kept = {"parameter": model.weight is weight, "gradient": weight.grad is gradient, "tie": model.tied is weight}
    kept |= {"strides": weight.stride() == strides, "buffer": model.level is buffer}
    try:
        weight.add(view)
        mixing_raises = False
    except RuntimeError:
        mixing_raises = True
    devices = [one.device.type for one in (weight, gradient, model.level, view)]
    say("done", kept=kept, devices=devices, mixing_raises=mixing_raises)


def single(device, syncer, steps, paced=True, ignored_stream=None, fault=None, **options):
    if fault:
        getattr(torch.ops.mock, fault)()
    tensors = {name: tensor.requires_grad_() for name, tensor in odd_tensors(device).items()}
    increments = [increment_of(tensor).to(tensor.device) for tensor in tensors.values()]
    learner = diloco.Learner(tensors, syncer, learner_id="a", **options)
    if ignored_stream is not None:
        torch.ops.mock.ignore_waits(ignored_stream)
    peaks(device)
    own, waits = peaks(device)[0] - learner.stats()["device_buffer_bytes"], Waits(learner, device)
    with torch.no_grad():
        for _ in range(steps):
            for tensor, increment in zip(tensors.values(), increments, strict=True):
                tensor.add_(increment)
            waits.during(learner.step) if paced else learner.step()
    adoptions = learner.stats()["adoptions"]
    learner.close(20, finish=True)
    on_device, pinned = peaks(device)
    say("done", wrong=wrong_elements(tensors.values(), steps), waits=waits.of_steps, adoptions=adoptions,
        extra=on_device - own, pinned=pinned, ring=learner.stats()["device_buffer_bytes"],
        **passes(learner))  # fmt: skip


def counter_of(kind, device, rows=301):
    model = Counter([(rows, 250), (200, 201), (7, 3), (200, 203), (1,), (199, 204)]).to(device)
    model.increments = [one.to(device) for one in model.increments]
    if kind in ("ddp", "split"):
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "fsdp2":
        from torch.distributed.device_mesh import DeviceMesh
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=DeviceMesh.from_group(distributed.group.WORLD, device))
    return model


def island(device, syncer, steps, kind):
    model = counter_of(kind, device)
    torch.set_default_device(device)
    inner = torch.optim.SGD(model.parameters(), lr=7.0)  # multiples of 7 are exact in int4 too
    with diloco.Learner(model, syncer, learner_id=kind, split_replicas=kind == "split") as learner:
        waits = Waits(learner, device)
        for _ in range(steps):
            inner.zero_grad()
            model().backward()
            inner.step()
            waits.during(learner.step)
        adoptions = learner.stats()["adoptions"]
        learner.close(60, finish=True)
    say("done", wrong=wrong_elements(model.parameters(), 7 * steps), waits=waits.of_steps, adoptions=adoptions)


def with_buffers(device, syncer, steps, kind, run_has_them):
    """Each rank has buffers of its own. A single process begins the run, and reads its result."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard

    def build():
        model = Counter([(40, 50), (33, 20), (7,)])
        model.frozen = nn.Parameter(increment_of(torch.zeros(9, 5)), requires_grad=False)
        model.count, model.level = nn.Buffer(torch.tensor(2**40 + 250)), nn.Buffer(torch.zeros(5, 3))
        return model

    rank = distributed.get_rank() if distributed.is_initialized() else 0
    alone = {"island": False, "learner_id": f"reader-{rank}", "local_buffers": not run_has_them}
    diloco.Learner(build(), syncer, **alone).close()
    model = own = build().to(device)
    if kind in ("ddp", "split"):
        model = nn.parallel.DistributedDataParallel(own)
    elif kind == "fsdp2":
        fully_shard(own, mesh=DeviceMesh.from_group(distributed.group.WORLD, device))
    inner = torch.optim.SGD(own.weights.parameters(), lr=7.0)
    learner = diloco.Learner(model, syncer, learner_id="a", split_replicas=kind == "split")
    waits = Waits(learner, device)
    for _ in range(steps):
        inner.zero_grad()
        model().backward()
        own.count += 1 + rank
        own.level = own.level + (0.25 + rank)
        inner.step()
        waits.during(learner.step)
    learner.close(60, finish=True)
    diloco.Learner(reader := build(), syncer, **alone).close()
    found = [[one.count.item() - 2**40 - 250, *one.level.cpu().unique().tolist()] for one in (own, reader)]
    say("done", own=found[0], read=found[1], waits=waits.of_steps, adoptions=learner.stats()["adoptions"])


def moved(device, syncer, steps, kind, **options):
    """The model joins on the CPU. A "late" one trains there first, and a "transient" one has a stand-in."""
    model = counter_of("single", "cpu")
    model.count = nn.Buffer(torch.zeros(4096))
    if kind == "transient":
        diloco.Learner(model, syncer, learner_id="first").close()
        model.register_buffer("count", model.count.detach(), persistent=False)
    light.usable_cores = lambda: 6  # stands in for the cores of a GPU machine
    os.environ["LOCAL_WORLD_SIZE"] = "1"
    learner = diloco.Learner(model, syncer, learner_id="a", split_replicas=kind == "split", **options)
    waits, first = Waits(learner, device), 11 if kind == "late" else 0
    for step in range(first + steps):
        if step == first:
            model.to(device)
        for values, increment in zip(local_values(model), model.increments, strict=True):
            values.add_(increment.to(values.device))
        model.count += 1
        waits.during(learner.step)
    stats, mirrors = learner.stats(), [one.mirror.device.type for one in learner._runtime.replica.buffers.all]
    model.cpu()  # as frameworks do before they save
    learner.close(60, finish=True)
    say("done", wrong=wrong_elements(model.parameters(), first + steps), waits=waits.of_steps[first:], mirrors=mirrors,
        count=model.count.mean().item() - first, ring=stats["device_buffer_bytes"], **passes(learner))  # fmt: skip


def moved_collective(device):
    model = counter_of("single", "cpu")
    with diloco.CollectiveLearner(model, preset="none", group=distributed.new_group(backend="gloo")) as learner:
        model.to(device)
        for _ in range(3):
            learner.step()
    say("done")


def spread_buffers(device, syncer, kind):
    """The ranks hold different buffers, as stages or as shards."""
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    rank = distributed.get_rank()
    model = nn.ModuleDict({f"stage{rank if kind == 'stages' else 0}": (own := Counter([(4, 4)]))})
    counts = torch.zeros(2, dtype=torch.int64, device=device)
    sharded = DTensor.from_local(counts, init_device_mesh(device, (2,)), [Shard(0)])
    own.register_buffer("counts", counts if kind == "stages" else sharded)
    learner = diloco.Learner(model, syncer, learner_id="a")
    for _ in range(6):
        counts += 1 + rank
        learner.step()
    states = learner.global_state_dict(), learner.anchor_state_dict(full=True)
    learner.close()
    say(
        "done",
        counts=[[n for name in sorted(state) if "counts" in name for n in state[name].tolist()] for state in states],
    )


def restored(device, syncer, folder, offload):
    """Where the tensors lie that an FSDP2 island saves, and those that its next incarnation recovers."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

    update_launch(run_dir=folder)
    for incarnation in range(2):
        model = Counter([(40, 50), (7,)]).to(device)
        policy = CPUOffloadPolicy(pin_memory=False) if offload else OffloadPolicy()
        fully_shard(model, mesh=DeviceMesh.from_group(distributed.group.WORLD, device), offload_policy=policy)
        inner = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        optimizer = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id="a", tokens=lambda: 1)
        own = {"shard": torch.full_like(model.weights[0], 3.0 + incarnation), "plain": torch.ones(2).to(device)}
        optimizer.recover(own={"own": SimpleNamespace(state_dict=own.copy, load_state_dict=own.update)})
        for _ in range(0 if incarnation else 3):
            for weight in model.parameters():
                weight.grad = torch.ones_like(weight)
            optimizer.step()
        saved = [optimizer.state_dict(), optimizer.outer_state().state_dict(), own["shard"]]
        whole = optimizer.learner.anchor_state_dict(full=True)["weights.0"]
        optimizer.close(60, finish=True)
    places = sorted({one.to_local().device.type for one in tensors_in(saved)})
    values = [one.to_local().cpu().max().item() for one in (own["shard"], *tensors_in(inner.state))]
    say("done", places=places, plain=own["plain"].device.type, values=values, whole=list(whole.shape))


def checkpointed(device, syncer):
    """The bytes that an FSDP2 island allocates on the device for a checkpoint, in each way of saving it."""
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.fsdp import fully_shard
    from torch.utils._python_dispatch import TorchDispatchMode

    from diloco._learner.recovery.save import Copies
    from diloco._loop.handle import LearnerHandle
    from diloco._model.dtensor import local

    def storages(tree):
        own = (local(one) for one in tensors_in(tree))
        return {one.untyped_storage().data_ptr(): one.nbytes for one in own if one.device.type == device}

    class Allocations(TorchDispatchMode):
        size = 0

        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            result = function(*arguments, **options or {})
            self.size += sum(size for at, size in storages(result).items() if at not in storages([arguments, options]))
            return result

    model = Counter([(2000, 1000)]).to(device)
    fully_shard(model, mesh=DeviceMesh.from_group(distributed.group.WORLD, device))
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id="a", tokens=lambda: 1)
    model.weights[0].grad = torch.ones_like(model.weights[0])
    optimizer.step()
    sizes, saved = {}, {}
    for copies in Copies:
        with Allocations() as made, optimizer.global_weights(), LearnerHandle(optimizer).saving(copies):
            states = [optimizer.state_dict(), optimizer.outer_state().state_dict()]
        sizes[copies.name], saved[copies.name] = (
            made.size,
            [local(one).cpu().mean().item() for one in tensors_in(states)],
        )
    optimizer.close(60)
    say("done", sizes=sizes, saved=saved)


def local_values(model):
    return [(one.to_local() if hasattr(one, "to_local") else one).detach() for one in model.parameters()]


def pretrain(device, syncer, steps, kind):
    """What the steady steps of a run launch, and what they move over the bus."""
    model = counter_of(kind, device, rows=4001)  # the few elements that a learner watches come down too
    inner = torch.optim.SGD(model.parameters(), lr=1e-3)

    def counts():
        names = ("launches", "bytes_up", "bytes_down", "bytes_unpinned", "stray_queries") if device == "mock" else ()
        of_device = {name: getattr(torch.ops.mock, name)() for name in names}
        return of_device | passes(learner) | {"adoptions": learner.stats()["adoptions"]}

    with diloco.Learner(model, syncer, learner_id=kind, split_replicas=kind == "split") as learner:
        waits, seen = Waits(learner, device), []
        for _ in range(steps):
            inner.zero_grad()
            model().backward()
            inner.step()
            waits.during(learner.step)
            seen.append(counts())
        values = [float(one.cpu().double().abs().sum()) for one in local_values(model)]
    say("done", waits=waits.of_steps, counts=seen, values=values)


def noisy(device, syncer, steps, kind):
    """Random steps that are the same wherever the model is."""
    model = counter_of(kind, device)
    torch.manual_seed(0)
    with diloco.Learner(model, syncer, learner_id=kind, split_replicas=kind == "split") as learner:
        for _ in range(steps):
            for values in local_values(model):
                values.add_(torch.randn(values.shape).to(device))
            learner.step()
        digests = [zlib.crc32(values.cpu().numpy().tobytes()) for values in local_values(model)]
        say("done", digests=digests, adoptions=learner.stats()["adoptions"], **passes(learner))


def destroyed(device, syncer, steps):
    """The learner finishes when the process group is gone, as it does at exit."""
    model = counter_of("single", device)
    learner = diloco.Learner(model, syncer, learner_id="a", split_replicas=True)
    for _ in range(steps):
        for values, increment in zip(local_values(model), model.increments, strict=True):
            values.add_(increment)
        learner.step()
    torch.accelerator.synchronize()
    distributed.destroy_process_group()
    learner.close(60, finish=True)
    say("done", wrong=wrong_elements(model.parameters(), steps))


def one_rank_fails(device, syncer, out, steps, other_fails_too):
    """Rank 1 fails between two steps. Rank 0's host runs on into the next one, which its device never makes."""
    update_launch(run_dir=out)
    model = counter_of("single", device)
    inner = torch.optim.SGD(model.parameters(), lr=1, momentum=1)  # Its state counts the device's steps.
    optimizer = diloco.DiLoCoOptimizer(inner, model, syncer, learner_id="a", tokens=lambda: 1)
    optimizer.recover()
    gradients = [torch.ones_like(weight) for weight in model.parameters()]

    def step():
        for weight, gradient in zip(model.parameters(), gradients, strict=True):
            weight.grad = gradient
            distributed.all_reduce(gradient, distributed.ReduceOp.MAX)
        optimizer.step()

    for _ in range(steps):
        step()
    torch.accelerator.synchronize()
    with suppress(ZeroDivisionError), optimizer:
        if distributed.get_rank() == 0:
            say("done")
            step()
            while not other_fails_too:
                step()
        raise ZeroDivisionError
    stored = [one for one in Store(Path(out, "state/learners/a")).checkpoints() if one.names]
    states = [unpack(one.objects("optimizer")[0].file)["moments"] for one in stored]
    say("done", moments=[value for one in tensors_in(states) for value in one.unique().tolist()])


def forked(device, syncer):
    with diloco.Learner(counter_of("single", device), syncer, learner_id="a") as learner:
        if (child := os.fork()) == 0:
            try:
                learner.anchor_state_dict()
            except RuntimeError as error:
                os._exit(0 if "fork()" in str(error) else 1)
            os._exit(2)
        say("done", status=os.waitpid(child, 0)[1])


def replicas(device, syncer, steps):
    """The ranks make the same steps without a collective of their own, so one may be a boundary ahead. They take turns
    at reading the global weights late."""
    tensors = {name: tensor.requires_grad_() for name, tensor in odd_tensors(device).items()}
    increments, seen = [increment_of(tensor).to(tensor.device) for tensor in tensors.values()], []
    learner = diloco.Learner(tensors, syncer, learner_id="a", split_replicas=True, device_buffer_bytes=4 << 20)
    with torch.no_grad():
        for step in range(steps):
            for tensor, increment in zip(tensors.values(), increments, strict=True):
                tensor.add_(increment)
            learner.step()
            if step % distributed.get_world_size() == distributed.get_rank():
                time.sleep(0.02)
            anchors = learner.anchor_state_dict().values()
            seen.append(
                [[float(one.cpu().double().abs().sum()) for one in kind] for kind in (anchors, tensors.values())]
            )
    learner.close(60, finish=True)
    say("done", wrong=wrong_elements(tensors.values(), steps), seen=seen)


def collective(device, settings, fail_kernels=False):
    """The same run through host memory and on the device."""
    if fail_kernels and distributed.get_rank() == 1:
        torch.ops.mock.fail_kernels()
    weights = {}
    for place in ("cpu", device):
        torch.manual_seed(distributed.get_rank())
        tensors = {f"w{rows}": torch.randn(rows, 67).to(place).requires_grad_() for rows in (90, 5, 130, 64)}
        steps = [[torch.randn_like(one, device="cpu").to(place) for one in tensors.values()] for _ in range(13)]
        group = distributed.new_group(backend="gloo") if place == "cpu" else None
        with diloco.CollectiveLearner(tensors, group=group, **settings) as learner, torch.no_grad():
            for changes in steps:
                for tensor, change in zip(tensors.values(), changes, strict=True):
                    tensor.add_(change)
                learner.step(8)
            weights[place], merges = [one.cpu() for one in tensors.values()], learner.stats()["merges"]
    launches = torch.ops.mock.launches() if device == "mock" else None
    say("done", equal=all(map(torch.equal, *weights.values())), merges=merges, launches=launches)


def stall(device, syncer, steps, scale, parameters):
    """A model with its default ring and steps of 1 s in modelled time, on 1/`scale` of the bytes."""
    torch.ops.mock.scale(scale)
    tensors = {f"w{index}": torch.zeros(parameters // scale // 48).to(device).requires_grad_() for index in range(48)}
    ring = int(device_defaults([torch.empty(parameters, device="meta")])["device_buffer_bytes"])
    with diloco.Learner(tensors, syncer, learner_id="a", device_buffer_bytes=ring // scale) as learner:
        waits, began, before = Waits(learner, device), torch.ops.mock.stream_time(), learner.stats()["adoptions"]
        for _ in range(steps):
            torch.ops.mock.work(1.0)
            waits.during(learner.step)
        share, adoptions = (torch.ops.mock.stream_time() - began) / steps - 1, learner.stats()["adoptions"] - before
    say("done", share=share, adoptions=adoptions, waits=waits.of_steps)


def host_bytes():
    """What malloc has given out, without the mock device's own memory, and this process's share of shared anchors."""

    class Arenas(ctypes.Structure):
        _fields_ = [("counts", ctypes.c_size_t * 10)]

    mallinfo2 = ctypes.CDLL(None).mallinfo2
    mallinfo2.restype = Arenas
    torch.accelerator.synchronize()
    arenas, (_, on_device) = mallinfo2(), [torch.ops.mock.take_device_peak() for _ in range(2)]
    mapped, in_use = arenas.counts[4], arenas.counts[7]  # hblkhd and uordblks
    shared = re.findall(r"^(\w+)-(\w+) .*diloco-anchors", Path("/proc/self/maps").read_text(), re.MULTILINE)
    ranks = distributed.get_world_size() if distributed.is_initialized() else 1
    return mapped + in_use - on_device + sum(int(end, 16) - int(begin, 16) for begin, end in shared) // ranks


def memory(device, syncer, steps, **options):
    """A model and a ring in the proportions of 1 B parameters and the default ring."""
    tensors = {f"w{index}": torch.zeros(256, 1024).to(device).requires_grad_() for index in range(48)}
    before, own, most, extra = host_bytes(), peaks(device)[0], 0, 0
    with diloco.Learner(tensors, syncer, learner_id="a", device_buffer_bytes=6 << 20, **options) as learner:
        for _ in range(steps):
            learner.step()
            extra = max(extra, peaks(device)[0] - own)
            most = max(most, host_bytes() - before)
    say("done", host_bytes=most, extra=extra, sent=learner.stats()["bytes_out"])


def loss(device, syncer):
    """The mock device runs nothing until it is asked to, so the first loss is not there when it is reported."""
    one = torch.ones(()).to(device)
    with diloco.Learner({"w": torch.zeros(8).to(device).requires_grad_()}, syncer, learner_id="a") as learner:
        waits, deadline = Waits(learner, device), time.monotonic() + PATIENCE_S
        while (shown := diloco.status(syncer)["learners"][0]["loss"]) is None:
            assert time.monotonic() < deadline
            waits.during(partial(learner.report_loss, one * 2.5))
    say("done", loss=shown, waits=waits.of_steps)


def too_large(device, limit, syncer=None, **options):
    """On rank 0 the device has only `limit` bytes beside the model."""
    tensors = {f"w{index}": torch.zeros(512, 512).to(device).requires_grad_() for index in range(4)}
    if syncer or distributed.get_rank() == 0:
        torch.ops.mock.leave_free(limit)
    try:
        diloco.Learner(tensors, syncer, **options) if syncer else diloco.CollectiveLearner(tensors, **options)
    except ValueError as error:
        say("done", text=str(error))
    else:
        say("done", text="")


def captured(device, syncer):
    capturing = []
    torch.get_device_module(device).is_current_stream_capturing = lambda: bool(capturing)
    with diloco.Learner({"w": torch.zeros(8).to(device).requires_grad_()}, syncer, learner_id="a") as learner:
        capturing.append(True)
        try:
            learner.step()
        except RuntimeError as error:
            say("done", text=str(error), steps=learner.stats()["steps"])


class Say(logging.Handler):
    def emit(self, record):
        say("log", level=record.levelname, text=record.getMessage())


def main(program, device, rank, ranks, store, arguments):
    torch.set_num_threads(1)
    logging.getLogger("diloco").addHandler(Say())
    logging.getLogger("diloco").setLevel(logging.INFO)
    if device != "cpu":
        mock_device.install() if device == "mock" else torch.cuda.set_device(rank)
    if ranks > 1:
        backend = "nccl" if device == "cuda" else "gloo"
        distributed.init_process_group(backend, init_method=f"file://{store}", rank=rank, world_size=ranks)
        if device == "mock":
            mock_device.attach_collectives()
    globals()[program](device, **arguments)
    if distributed.is_initialized():
        distributed.barrier(distributed.new_group(backend="gloo"))
    os._exit(0)  # the streams of the mock device never end


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
