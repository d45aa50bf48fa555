"""The dispatcher operators on every device: schemas, fake kernels, golden values, bits of the CPU, words of refusal."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor

import diloco

OPS = torch.ops.diloco
NESTEROV = "outer_optimizer=nesterov outer_lr=0.7 outer_momentum=0.9"
SHAPES = ((3, 4), (5,), ())
NUMELS, OFFSETS, CODECS = [12, 5, 1], [0, 64, 128], [1, 0, 0]  # bf16, f32, f32


def table(*shapes: tuple[int, ...], dtype: torch.dtype = torch.float32) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(len(shapes))
    return [torch.randn(shape, generator=generator).to(dtype) for shape in shapes]


def payload(seed: int) -> torch.Tensor:
    out = torch.zeros(192, dtype=torch.uint8)
    dense = torch.randn(18, generator=torch.Generator().manual_seed(seed))
    OPS.fragment_encode(dense, out, OFFSETS, NUMELS, CODECS)
    return out


def moved(value: Any, device: str) -> Any:
    """The arguments of a call on another device."""
    if isinstance(value, torch.Tensor):
        return value.to(device)
    return type(value)(moved(item, device) for item in value) if isinstance(value, (list, tuple)) else value


def tensors_in(value: Any) -> list[Tensor]:
    if isinstance(value, torch.Tensor):
        return [value]
    return [t for item in value for t in tensors_in(item)] if isinstance(value, (list, tuple)) else []


def diff_arguments() -> tuple[Any, ...]:
    return table(*SHAPES), table(*SHAPES), torch.zeros(192, dtype=torch.uint8), OFFSETS, CODECS


def merge_arguments() -> tuple[Any, ...]:
    weights = torch.tensor([1.0, 3.0], dtype=torch.float64)
    return [payload(1), payload(2)], weights, torch.zeros(18), OFFSETS, NUMELS, CODECS


def adopt_arguments(formula: str, sent: bool) -> tuple[Any, ...]:
    given = table(*SHAPES) if sent else None
    return table(*SHAPES), table(*SHAPES), table(*SHAPES), given, formula, 0.25, torch.tensor(True)


CALLS: dict[str, tuple[Any, tuple[Any, ...]]] = {
    "fragment_diff": (OPS.fragment_diff, diff_arguments()),
    "fragment_adopt_rebase": (OPS.fragment_adopt, adopt_arguments("rebase", sent=True)),
    "fragment_adopt_blend": (OPS.fragment_adopt, adopt_arguments("blend", sent=False)),
    "fragment_encode": (OPS.fragment_encode, (torch.ones(18), payload(3), OFFSETS, NUMELS, CODECS)),
    "fragment_decode": (OPS.fragment_decode, (payload(3), torch.zeros(18), OFFSETS, NUMELS, CODECS)),
    "fragment_norms": (OPS.fragment_norms, (payload(4), OFFSETS, NUMELS, CODECS)),
    "mean_merge": (OPS.mean_merge, merge_arguments()),
    "rda_merge": (OPS.rda_merge, (*merge_arguments(), [True, False, False])),
    "rda_merge_gram": (OPS.rda_merge, (*merge_arguments(), [True, True, True], True)),
    "outer_step_sgd": (OPS.outer_step, (torch.ones(4), torch.zeros(4), None, "outer_lr=0.5", 0)),
    "outer_step_nesterov": (OPS.outer_step, (torch.ones(4), torch.zeros(4), torch.zeros(4), NESTEROV, 0)),
}


def test_every_operator_is_called_here() -> None:
    names = {
        name.removeprefix("diloco::") for name in torch._C._dispatch_get_all_op_names() if name.startswith("diloco::")
    }
    assert names == {op.__name__ for op, _ in CALLS.values()}


@pytest.mark.parametrize("name", CALLS)
def test_a_device_has_the_bits_of_the_cpu(name: str, device: str) -> None:
    op, arguments = CALLS[name]
    here, there = copy.deepcopy(arguments), moved(copy.deepcopy(arguments), device)
    ours, theirs = [op(*here), *here], [op(*there), *there]
    exact = {} if "gram" in name else {"rtol": 0, "atol": 0}
    for a, b in zip(tensors_in(ours), tensors_in(theirs), strict=True):
        torch.testing.assert_close(b.cpu(), a, **exact)


def test_diff_then_adopt_meets_the_global_values(device: str) -> None:
    params, anchors, out, offsets, codecs = moved(diff_arguments(), device)
    OPS.fragment_diff(params, anchors, out, offsets, codecs)
    assert torch.equal(out[64:84].view(torch.float32), anchors[1] - params[1])
    assert torch.equal(out[:24].view(torch.bfloat16).view(3, 4), (anchors[0] - params[0]).bfloat16())

    sent = [anchor - param for anchor, param in zip(anchors, params, strict=True)]
    following = [anchor - delta for anchor, delta in zip(anchors, sent, strict=True)]
    OPS.fragment_adopt(params, anchors, following, sent, "rebase", 0.0)
    for param, anchor, value in zip(params, anchors, following, strict=True):
        assert torch.equal(anchor, value)
        torch.testing.assert_close(param, value)


def test_what_was_not_finite_becomes_the_global_values(device: str) -> None:
    params, anchors, following, _, _, alpha, _ = moved(adopt_arguments("blend", sent=False), device)
    params[0].fill_(torch.nan)
    OPS.fragment_adopt(params, anchors, following, None, "blend", alpha, torch.tensor(False, device=device))
    for param, anchor, value in zip(params, anchors, following, strict=True):
        assert torch.equal(param, value) and torch.equal(anchor, value)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_other_dtypes_and_strides(dtype: torch.dtype, device: str) -> None:
    base = torch.zeros(4, 10, dtype=dtype, device=device)
    param = base[:, 2:6].t()
    anchor, following = torch.zeros(4, 4, device=device), torch.arange(16.0, device=device).reshape(4, 4)
    OPS.fragment_adopt([param], [anchor], [following], None, "overwrite", 0.0)
    assert torch.equal(param.float(), following)
    assert torch.equal(base[:, 2:6].t().float(), following)
    assert not base[:, :2].any()
    assert not base[:, 6:].any()


def test_parameters_that_require_grad(device: str) -> None:
    param = torch.nn.Parameter(torch.zeros(3, device=device))
    anchor, following = torch.zeros(3, device=device), torch.ones(3, device=device)
    OPS.fragment_adopt([param], [anchor], [following], None, "overwrite", 0.0)
    assert param.tolist() == [1.0, 1.0, 1.0]
    assert param.grad_fn is None


@pytest.mark.parametrize(
    ("weights", "mean", "rda"),
    [([1.0, 1.0], [1.5, 2.0], [2.474874, 2.474874]), ([1.0, 3.0], [0.75, 3.0], [1.185854, 3.557562])],
)
@pytest.mark.parametrize("gram", [False, True])
def test_published_values(weights: list[float], mean: list[float], rda: list[float], gram: bool, device: str) -> None:
    deltas = [torch.tensor(v, device=device).view(torch.uint8) for v in ([3.0, 0.0], [0.0, 4.0])]
    given, out = torch.tensor(weights, dtype=torch.float64, device=device), torch.empty(2, device=device)
    OPS.mean_merge(deltas, given, out, [0], [2], [0])
    torch.testing.assert_close(out.cpu(), torch.tensor(mean))
    OPS.rda_merge(deltas, given, out, [0], [2], [0], [True], gram)
    torch.testing.assert_close(out.cpu(), torch.tensor(rda))


@pytest.mark.parametrize("codec", [0, 1, 2, 3])
def test_every_codec(codec: int, device: str) -> None:
    """Difference, norms, merge and decoding of one large and one short tensor, bit for bit those of the CPU."""
    numels, offsets, codecs = [9000, 40], [0, 40000], [codec] * 2
    results = []
    for where in ("cpu", device):
        params, anchors = moved((table((9000,), (40,)), table((90, 100), (40,))), where)
        out = torch.zeros(40960, dtype=torch.uint8, device=where)
        OPS.fragment_diff([p.view_as(a) for p, a in zip(params, anchors, strict=True)], anchors, out, offsets, codecs)
        weights = torch.tensor([1.0, 2.0], dtype=torch.float64, device=where)
        merged, decoded = torch.empty(9040, device=where), torch.empty(9040, device=where)
        OPS.rda_merge([out, out.clone()], weights, merged, offsets, numels, codecs, [True, False])
        OPS.fragment_decode(out, decoded, offsets, numels, codecs)
        norms = OPS.fragment_norms(out, offsets, numels, codecs)
        results.append([value.cpu() for value in (out, merged, decoded, norms)])
    torch.testing.assert_close(results[1], results[0], rtol=0, atol=0)
    torch.testing.assert_close(results[0][3][0], results[0][2][:9000].double().norm())


def test_many_tensors_in_one_call(device: str) -> None:
    """More than a launch holds, empty ones among them; the merge is that of each tensor alone."""
    numels = [(7 * i) % 50 for i in range(450)]
    offsets = [256 * i for i in range(450)]
    payloads = [torch.randn(450 * 64, generator=torch.Generator().manual_seed(m)).view(torch.uint8) for m in range(3)]
    weights, out = torch.tensor([1.0, 2.0, 3.0], dtype=torch.float64), torch.empty(sum(numels))
    rda, f32 = [i % 2 == 0 for i in range(450)], [0] * 450
    expected = []
    for at, n, matrix in zip(offsets, numels, rda, strict=True):
        one = torch.empty(n)
        OPS.rda_merge([p[at : at + 4 * n].clone() for p in payloads], weights, one, [0], [n], [0], [matrix])
        expected.append(one)
    call = moved(([*payloads], weights, out), device)
    OPS.rda_merge(*call, offsets, numels, f32, rda)
    assert torch.equal(call[2].cpu(), torch.cat(expected))


@pytest.mark.parametrize(
    ("settings", "floats", "inner"),
    [
        ("outer_lr=0.7", 0, lambda p: torch.optim.SGD(p, lr=0.7)),
        (NESTEROV, 1, lambda p: torch.optim.SGD(p, lr=0.7, momentum=0.9, nesterov=True)),
        (
            "outer_optimizer=adam outer_lr=0.3 outer_momentum=0.9 outer_beta2=0.95 outer_epsilon=0.1",
            2,
            lambda p: torch.optim.Adam(p, lr=0.3, betas=(0.9, 0.95), eps=0.1),
        ),
        (
            "outer_optimizer=adam outer_lr=0.3 outer_beta2=0.999 outer_epsilon=1e-8",
            2,
            lambda p: torch.optim.Adam(p, lr=0.3, betas=(0.0, 0.999), eps=1e-8),
        ),
    ],
)
def test_outer_step_is_torchs(settings: str, floats: int, inner: Any, device: str) -> None:
    theta, state = torch.ones(8, device=device), torch.zeros(floats * 8, device=device) if floats else None
    parameter = torch.nn.Parameter(torch.ones(8))
    optimizer = inner([parameter])
    for step in range(50):
        gradient = torch.randn(8, generator=torch.Generator().manual_seed(step))
        OPS.outer_step(gradient.to(device), theta, state, settings, step)
        parameter.grad = gradient.clone()
        optimizer.step()
        torch.testing.assert_close(theta.cpu(), parameter.detach(), rtol=2e-6, atol=1e-6)


def mean_of(deltas: list[Tensor], weights: Tensor) -> None:
    OPS.mean_merge([d.view(torch.uint8) for d in deltas], weights, torch.empty(2), [0], [2], [0])


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: mean_of([], torch.ones(0, dtype=torch.float64)), "at least one payload"),
        (lambda: mean_of([torch.ones(2)], torch.ones(1)), "1-D float64"),
        (lambda: mean_of([torch.ones(2), torch.ones(3)], torch.ones(2, dtype=torch.float64)), "8 bytes, got 12"),
        (lambda: mean_of([torch.ones(2)], torch.zeros(1, dtype=torch.float64)), "positive weight"),
        (lambda: mean_of([torch.full((2,), torch.nan)], torch.ones(1, dtype=torch.float64)), "number 0 has inf"),
        (lambda: mean_of([torch.ones(1)], torch.ones(1, dtype=torch.float64)), "tensor 0 needs bytes"),
        (lambda: OPS.fragment_norms(payload(1), [0], [4], [9]), "from 0 to 3 .*int8.* number 0 is 9"),
        (lambda: OPS.outer_step(torch.ones(2), torch.ones(2), None, "outer_optimizer=adan", 0), "did you mean adam"),
        (lambda: OPS.outer_step(torch.ones(2), torch.ones(2), None, NESTEROV, 0), "needs `state`"),
        (lambda: OPS.outer_step(torch.ones(2), torch.ones(2), torch.ones(3), "outer_optimizer=adam", 0), "4 values"),
        (lambda: OPS.outer_step(torch.ones(2), torch.ones(2), None, "sync_every=3", 0), "expected settings like"),
        (lambda: OPS.outer_step(torch.ones(2), torch.ones(2), None, "", -1), "expected step >= 0"),
        (lambda: OPS.outer_step(torch.ones(3), torch.ones(2), None, "", 0), "2 values in gradient, got 3"),
    ],
)
def test_refusals(call: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        call()


def test_the_native_module_fits_torch_and_the_package() -> None:
    from diloco import _C

    assert torch.compiled_with_cxx11_abi()
    assert diloco.__version__ == _C.__version__
