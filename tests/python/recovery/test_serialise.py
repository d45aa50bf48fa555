"""States as bytes: what comes back, and what does not travel."""

from __future__ import annotations

import contextlib
from collections import Counter

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from diloco._model.state.serialise import TORCH_DTYPES, Shard, as_bytes, joined, pack, unpack

SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary()
TREES = st.recursive(
    SCALARS, lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(SCALARS, inner), max_leaves=12
)


def again(tree):
    return unpack(as_bytes(pack(tree)))


@given(TREES)
@settings(deadline=None, derandomize=True)
def test_plain_data_comes_back_with_its_types(tree):
    assert repr(again(tree)) == repr(tree)


@pytest.mark.parametrize("dtype", [*TORCH_DTYPES, torch.complex64], ids=str)
def test_tensors_come_back_whatever_their_strides(dtype, device):
    base = torch.arange(15.0, device=device).view(3, 5).to(dtype)
    tensors = [base, base.T, base[1, 1], base[:0], base[:, ::2]]
    for got, sent in zip(again(tensors), tensors, strict=True):
        assert (got.dtype, got.shape, got.tolist()) == (dtype, sent.shape, sent.tolist())


def test_milestones_and_random_generators_come_back():
    generator, other = np.random.RandomState(3), np.random.RandomState(4)
    milestones, state = again((Counter({30: 1, 80: 2}), generator.get_state()))
    other.set_state(state)
    assert sorted(milestones.elements()) == [30, 80, 80]
    assert other.rand() == generator.rand()


@pytest.mark.parametrize("value", [print, object(), np.array([None]), torch.eye(2).to_sparse()], ids=type)
def test_code_objects_and_sparse_tensors_do_not_travel(value):
    with pytest.raises(TypeError, match="expected dense tensors"):
        pack({"x": value})


def test_any_changed_or_cut_state_is_data_or_a_value_error():
    whole = as_bytes(pack({"a": [torch.ones(2), b"x", np.ones(2)]}))
    for at in range(len(whole)):
        with pytest.raises(ValueError, match="cannot be read"):
            unpack(whole[:at])
        with contextlib.suppress(ValueError):
            unpack(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])


def test_shards_that_do_not_fill_their_tensor_allocate_nothing():
    with pytest.raises(ValueError, match="do not add up"):
        joined([Shard(torch.ones(2), [0], [1 << 50])])
