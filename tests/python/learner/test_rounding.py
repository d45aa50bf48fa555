"""A pseudo-gradient holds what training did, and not the rounding of an adopted version to the parameter's dtype."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from ranks import on_all, wrap_all
from recovering import Trainer, meanwhile
from torch import Tensor, nn

import diloco
from diloco._model.state.serialise import tensors_in, unpack
from diloco.sim import LearnerSpec, VirtualCluster

OPS = torch.ops.diloco
CODECS = ["f32", "bf16", "int8", "int4"]  # in the order of their numbers
SHORT = [torch.bfloat16, torch.float16]
PLAIN: dict[str, Any] = {
    "preset": "none",
    "merge": "mean",
    "outer_optimizer": "sgd",
    "num_fragments": 1,
    "sync_every": 2,
}


def noise(size: int, seed: int) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def pseudo_gradient(parameter: Tensor, anchor: Tensor, codec: str = "f32") -> Tensor:
    """Returns what the syncer would decode."""
    payload, decoded = anchor.new_zeros(4 * len(anchor) + 256, dtype=torch.uint8), torch.empty_like(anchor)
    OPS.fragment_diff([parameter], [anchor], payload, [0], [CODECS.index(codec)])
    OPS.fragment_decode(payload, decoded, [0], [len(anchor)], [CODECS.index(codec)])
    return decoded


@pytest.mark.parametrize("dtype", SHORT, ids=str)
def test_the_anchor_is_rounded_as_torch_rounds_it(dtype: torch.dtype, device: str) -> None:
    """The values are all numbers of the dtype and all ties, each with its neighbours in float32."""
    bits = torch.arange(-(2**19), 2**19, dtype=torch.int32, device=device) << 12
    anchor = torch.cat([bits - 1, bits, bits + 1]).view(torch.float32)
    found = pseudo_gradient(torch.zeros_like(anchor, dtype=dtype), anchor)
    torch.testing.assert_close(found, anchor.to(dtype).float(), rtol=0, atol=0, equal_nan=True)


@settings(max_examples=200, deadline=None)
@given(
    dtype=st.sampled_from([*SHORT, torch.float32, torch.float64]),
    codec=st.sampled_from(CODECS),
    formulas=st.lists(st.sampled_from(["rebase", "overwrite", "blend"]), min_size=1, max_size=4),
    size=st.integers(1, 5000),
    scale=st.sampled_from([1e-6, 0.02, 100.0]),
    rate=st.sampled_from([1e-4, 1e-2, 1.0]),
    seed=st.integers(0, 1000),
)
def test_a_pseudo_gradient_holds_only_what_training_did(
    dtype: torch.dtype, codec: str, formulas: list[str], size: int, scale: float, rate: float, seed: int
) -> None:
    anchor = scale * noise(size, seed)
    parameter = anchor.to(dtype, copy=True)
    for turn, formula in enumerate(formulas, 1):
        before = parameter.float().clone()
        parameter += (scale * rate * noise(size, seed + turn)).to(dtype)
        sent = pseudo_gradient(parameter, anchor)
        assert torch.equal(sent, before - parameter.float())
        encoded = pseudo_gradient(-sent, torch.zeros(size), codec)
        assert torch.equal(pseudo_gradient(parameter, anchor, codec).abs(), encoded.abs())

        version = anchor - 3.3 * sent + scale * rate * noise(size, seed + 10 * turn)
        if formula == "blend":  # It keeps a part of the distance to the version, so that has to be a rounding alone.
            parameter.copy_(version)
        OPS.fragment_adopt([parameter], [anchor], [version], [sent] if formula == "rebase" else None, formula, 0.75)
        assert torch.equal(anchor, version)
        assert not pseudo_gradient(parameter, anchor, codec).any()


def matrix(dtype: torch.dtype) -> nn.Linear:
    """No weight is near zero, where the dtype is so fine that a remainder takes long to vanish."""
    model = nn.Linear(16, 16, bias=False)
    values = noise(256, 0).view(16, 16)
    model.weight.data = (0.02 * values + 0.02 * values.sign()).to(dtype)
    return model


def push(model: Any, seed: int) -> None:
    model.weight.data += 2e-4 * noise(256, seed).view(16, 16)


AT_REST: dict[str, dict[str, Any]] = {
    **{codec: PLAIN | {"wire_dtype": codec, "outer_lr": 3.7} for codec in CODECS},
    "2 bits": PLAIN | {"wire_dtype": "int4", "wire_bits": 2, "outer_lr": 3.7},
    **{f"{codec} down": PLAIN | {"downlink_dtype": codec, "outer_lr": 3.7} for codec in ("param", "bf16", "int4")},
    "auto": {"preset": "auto", "sync_every": 4, "downlink_dtype": "int4"},
    "overwrite": PLAIN | {"adopt": "overwrite", "outer_lr": 3.7},
    "feedback": PLAIN | {"adopt": "overwrite", "outer_lr": 3.7, "wire_dtype": "int4", "error_feedback": True},
    "blend": PLAIN | {"adopt": "blend", "blend_alpha": 0.75, "outer_lr": 0.7},
    "syncer's anchor": PLAIN | {"anchor": "syncer", "outer_lr": 3.7},
    "behind the syncer's anchor": PLAIN | {"anchor": "syncer", "grace": "none", "downlink_dtype": "param"},
}


@pytest.mark.parametrize("dtype", SHORT, ids=str)
@pytest.mark.parametrize("case", AT_REST)
def test_without_training_the_weights_come_to_rest(case: str, dtype: torch.dtype) -> None:
    models: dict[int, nn.Linear] = {}

    def step(learner: int, model: nn.Linear) -> None:
        if cluster.now < 8:
            push(model, 100 * learner + cluster.steps(learner))

    cluster = VirtualCluster(
        [LearnerSpec("a"), LearnerSpec("b", delay_s=2.5 if case.startswith("behind") else None)],
        model=lambda _: matrix(dtype),
        begin=models.__setitem__,
        step=step,
        settings={"downlink_dtype": "f32", "overlap_steps": 1} | AT_REST[case],
    )
    cluster.run_until(300)
    rested, rounds = cluster.global_parameters()["weight"], len(cluster.merges())
    cluster.run_until(330)
    assert len(cluster.merges()) > rounds and not cluster.check()
    assert torch.equal(cluster.global_parameters()["weight"], rested)
    assert not torch.equal(rested, matrix(dtype).weight)
    for model in models.values():
        assert torch.equal(model.weight, (rested.bfloat16() if case == "bf16 down" else rested).to(dtype))


OVERSHOOTING = PLAIN | {"outer_lr": 3.7, "wire_dtype": "f32", "downlink_dtype": "f32", "overlap_steps": 1}


@pytest.mark.parametrize("on_device", [False, True])
def test_in_collective_mode_they_come_to_rest_too(on_device: bool) -> None:
    models = [matrix(torch.bfloat16) for _ in range(2)]
    optimizers = wrap_all(list(models), **OVERSHOOTING, mode="lockstep", on_device=on_device)

    def train(rank: int) -> list[Tensor]:
        push(models[rank], rank)
        seen = []
        for _ in range(12):
            optimizers[rank].add_tokens(1)
            optimizers[rank].step()
            with optimizers[rank].global_weights():
                seen.append(models[rank].weight.detach().clone())
        optimizers[rank].close()
        return seen

    for seen in on_all(2, train):
        assert not torch.equal(seen[0], seen[3])
        assert all(torch.equal(later, seen[3]) for later in seen[4:])


def merge_one_push(one: Trainer, seed: int) -> None:
    one.idle()
    push(one.model, seed)
    while one.opt.stats()["contributions_merged"] < 4:
        one.idle()


def test_a_checkpoint_without_unmerged_work_adds_nothing_to_newer_weights(
    syncer: Callable[..., Any], trainer: Callable[..., Trainer]
) -> None:
    live = syncer(**OVERSHOOTING)
    merge_one_push(trainer(live, "b", model=matrix(torch.bfloat16)), 1)
    first = trainer(live, "a", model=matrix(torch.bfloat16))
    first.opt.close()
    saved = first.opt.state_dict()
    merge_one_push(trainer(live, "c", model=matrix(torch.bfloat16)), 2)
    second = trainer(live, "a", model=matrix(torch.bfloat16))
    second.opt.load_state_dict(saved)
    assert not torch.equal(second.model.weight, first.model.weight)
    assert torch.equal(second.model.weight, second.opt.learner.anchor_state_dict()["weight"])


def test_a_snapshot_records_no_work_of_a_learner_at_rest(
    syncer: Callable[..., Any], trainer: Callable[..., Trainer], tmp_path: Path
) -> None:
    live = syncer(**OVERSHOOTING)
    one = trainer(live, "a", model=matrix(torch.bfloat16))
    one.recover()
    merge_one_push(one, 1)
    index = meanwhile(lambda: diloco.snapshot(live.endpoint, tmp_path / "s"), one.idle)
    file = next(iter(index["learners"]["a"]["files"]))
    work = list(tensors_in(unpack(tmp_path / "s" / file)["work"]))
    assert work and not any(tensor.any() for tensor in work)
