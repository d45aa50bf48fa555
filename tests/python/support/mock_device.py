"""Makes the device "mock" of tests/cpp/mock_device the accelerator of this process. That cannot be undone."""

import contextlib
import os
import sys
import types
from pathlib import Path

import torch
from torch import distributed

import diloco  # noqa: F401  # it declares the operators that the device implements

ROOT = Path(__file__).resolve().parents[3]
BUILD = Path(os.environ.get("DILOCO_BUILD_DIR", ROOT / "build" / sys.implementation.cache_tag))


@contextlib.contextmanager
def _on_stream(stream):
    before = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(before)


def install():
    torch.ops.load_library(str(BUILD / "libdiloco_mock_device.so"))
    torch.utils.rename_privateuse1_backend("mock")
    module = types.ModuleType("mock")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        set_device=lambda device: None,
        manual_seed_all=lambda seed: None,
        get_amp_supported_dtype=lambda: [torch.bfloat16],
        _is_in_bad_fork=lambda: False,
        is_current_stream_capturing=lambda: False,
        Stream=lambda priority=0: torch.Stream("mock"),
        Event=lambda: torch.Event("mock"),
        current_stream=torch.accelerator.current_stream,
        synchronize=torch.accelerator.synchronize,
        stream=_on_stream,
    )
    torch._register_device_module("mock", module)
    torch.accelerator.empty_cache = lambda: None  # The device's allocator has no cache.
    torch.library.impl("aten::mse_loss", "PrivateUse1", _mse_loss)


def _mse_loss(values, targets, reduction=1):
    """torch's body for the CPU resizes its result, which a queued operator cannot."""
    squares = (values - targets).square()
    return (squares.clone, squares.mean, squares.sum)[reduction]()


def attach_collectives():
    """Lets the default group, which is Gloo's, move tensors of the device as NCCL would."""
    world, name = distributed.group.WORLD, distributed.group.WORLD.group_name
    torch.ops.mock.attach(world.boxed(), distributed.new_group(backend="gloo").boxed())
    world._set_group_name(name)  # on the new backend, too
