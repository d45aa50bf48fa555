"""`diloco bench pretrain`: the merge of the recommended preset beside torch, and whole syncs at GPT-2's shapes."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor

import diloco
from diloco._lab.bench.fleet_cell import thread_seconds
from diloco._lab.bench.rows import Row, time_row
from diloco._lab.bench.timing import in_turn, spread
from diloco._lab.native import _C_lab
from diloco._lab.testing import SyncerProcess
from diloco._model.native import _C

Shapes = list[tuple[int, int]]
GPT2_LAYER: Shapes = [(768, 2304), (768, 768), (768, 3072), (3072, 768)]
LLAMA_LAYER: Shapes = [(2048, 2048), (512, 2048), (512, 2048), (2048, 2048), (8192, 2048), (8192, 2048), (2048, 8192)]
_SMALL_LAYER: Shapes = [(rows // 3, columns // 3) for rows, columns in GPT2_LAYER]
MEMORY_BYTES = 6 * 10**9
MEMBERS = 2
_GPT2_LAYERS, _GPT2_VOCABULARY = 12, 50257
_SQUARE = 1024


def operations(shapes: Shapes) -> int:
    """Counts the operations of the isotropic merge: a triangle of the Gram matrix, two inverses and one product."""
    return sum(min(shape) ** 2 * (3 * max(shape) + 2 * min(shape)) for shape in shapes)


def eager_isotropic(matrix: Tensor) -> Tensor:
    """Applies the rule of csrc/diloco/merge/iso.cpp, by torch's BLAS and LAPACK."""
    if len(matrix) > matrix.shape[1]:
        return eager_isotropic(matrix.T).T
    gram, identity = matrix @ matrix.T, torch.eye(len(matrix), dtype=matrix.dtype)
    gram, root = gram / gram.trace(), 0.96194 * identity
    for weight, shift in ((9.21883e-3, 1.89608e-5), (1.85278e-1, 9.18606e-3)):
        root.add_(torch.cholesky_inverse(torch.linalg.cholesky(gram.add(identity, alpha=shift))), alpha=weight)
    flat = root @ matrix
    return flat.mul_((matrix * flat).sum() / flat.square().sum())


def _eager_merge(shapes: Shapes) -> Callable[[], float]:
    """Returns a function that times the mean, the isotropic merge and Nesterov in torch.

    It is spared the codecs of both directions.
    """
    tensors = [(torch.randn(MEMBERS, *shape), torch.zeros(shape), torch.zeros(shape)) for shape in shapes]

    def run() -> float:
        began = time.perf_counter()
        for deltas, theta, momentum in tensors:
            merged = eager_isotropic(deltas.mean(0))
            theta.sub_(merged.add_(momentum.mul_(0.6).add_(merged), alpha=0.6), alpha=0.7)
        return time.perf_counter() - began

    return run


def _our_merge(shapes: Shapes, threads: int, mode: str = "decoupled") -> Callable[[], float]:
    """In lockstep mode, the products are in f32 on every processor."""
    native = _C_lab.BenchWorkloads(threads)
    settings = {"preset": "auto", "num_fragments": "1", "mode": mode}
    native.add_sync([(f"w{i}", list(shape), "float32", []) for i, shape in enumerate(shapes)], settings, MEMBERS, "")
    return partial(native.run, "sync")


def _product_seconds(count: int, repeats: int, dtype: torch.dtype = torch.float32) -> float:
    """Measures the CPU time of so many operations in torch's matrix product."""
    square, out = torch.randn(_SQUARE, _SQUARE, dtype=dtype), torch.zeros(_SQUARE, _SQUARE, dtype=dtype)
    began = time.thread_time()
    for _ in range(repeats):
        torch.mm(square, square, out=out)
    return (time.thread_time() - began) * count / (repeats * 2 * _SQUARE**3)


def merge_rows(model: str, shapes: Shapes, turns: int, suffix: str = "") -> Iterator[Row]:
    count = operations(shapes)
    product = partial(_product_seconds, count, 1 + count // (8 * _SQUARE**3))
    work = {"two": _our_merge(shapes, 2, "lockstep"), "one": _our_merge(shapes, 1, "lockstep")}
    work |= {"product": product, "eager": _eager_merge(shapes)}
    rows = [
        ("torch", "one", "eager", "one thread", "eager torch without codecs", 1.0),
        ("rate", "one", "product", "one thread", "its operations in torch's matrix product", 0.9),
        ("threads", "two", "one", "two threads", "one thread", 1.8),
    ]
    if max(map(min, shapes)) >= _C_lab.LEAST_SIDE_FOR_TORCH and _C_lab.has_torch_product():
        work |= {"bf16": _our_merge(shapes, 1), "bf16 product": partial(product, torch.bfloat16)}
        rows += [
            ("bf16", "bf16", "one", "one thread, bf16", "the merge in f32", 2.0),
            ("bf16_rate", "bf16", "bf16 product", "one thread, bf16", "its operations in torch's product in bf16", 0.9),
        ]
    took = in_turn(work, turns)
    text = f"pretrain: merge of a layer of {model}"
    for name, ours, theirs, threads, beside, goal in rows:
        name = f"pretrain_merge_{name}{suffix}"
        yield time_row(name, f"{text}, {threads}", took[ours], took[theirs], beside, ">=", goal)


@torch.no_grad()
def sync_rows(embedding: tuple[int, int], hidden: Shapes, step_s: float, syncs: int) -> Iterator[Row]:
    """Measures a real learner and syncer.

    A step moves some of the tensors by noise and sleeps, as a host waits for its GPU.
    """
    shapes = {"wte.weight": embedding} | {f"h.{i}.weight": shape for i, shape in enumerate(hidden)}
    tensors = {name: torch.zeros(shape, requires_grad=True) for name, shape in shapes.items()}
    noise = {shape: 1e-3 * torch.randn(shape) for shape in set(shapes.values())}
    marks: list[tuple[int, float]] = []  # the step and the syncer's CPU time after each sync
    product_s = []
    stacks = _C.iso_stacks([(name, list(one), "float32", []) for name, one in shapes.items()], {"preset": "auto"})
    count = operations([(rows, columns) for _, rows, columns in stacks])
    with SyncerProcess(preset="auto") as syncer, diloco.Learner(tensors, syncer.endpoint) as learner:
        status, step = syncer.status(), 0
        asked, fragments = int(status["settings"]["sync_every"]), len(status["fragments"])
        while len(marks) <= syncs:
            due = time.monotonic() + step_s
            for name in list(shapes)[step % 8 :: 8] if step else shapes:
                tensors[name] += noise[shapes[name]]
            if step % 4 == 0:
                product_s.append(_product_seconds(count, 1))
            time.sleep(max(0.0, due - time.monotonic()))
            if syncer.status()["rounds_merged"] >= (len(marks) + 1) * fragments:
                marks.append((step, sum(thread_seconds(syncer.pid).values())))
            learner.step(1)
            step += 1
    steps, cpu_s = ((last - first) / syncs for first, last in zip(marks[0], marks[-1], strict=True))
    text = f"pretrain: sync interval of GPT-2, steps of {step_s:g} s"
    yield Row.beside(
        "pretrain_sync_steps", text, steps, "steps", asked, "sync_every", spread([steps / asked]), "<=", 17 / 16
    )
    text, beside = "pretrain: syncer's CPU time for a sync of GPT-2", "its operations in torch's matrix product"
    yield time_row("pretrain_sync_cost", text, [cpu_s], [statistics.mean(product_s)], beside, "<=", 1.5)


def measure(quick: bool, turns: int, say: Callable[[str], None]) -> list[Row]:
    model, layer = ("GPT-2", GPT2_LAYER) if quick else ("Llama-3.2-1B", LLAMA_LAYER)
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        say(f"the merge of {MEMBERS} contributions to a layer of {model}")
        rows = [*merge_rows(model, layer, turns), *merge_rows("width 256", _SMALL_LAYER, 10 * turns, "_small")]
        say("whole syncs of GPT-2")
        return [*rows, *sync_rows((_GPT2_VOCABULARY, 768), _GPT2_LAYERS * GPT2_LAYER, 0.5, 2 if quick else 5)]
    finally:
        torch.set_num_threads(before)
