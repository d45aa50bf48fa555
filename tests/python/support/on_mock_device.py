"""Runs a launched script with the mock device in place of a GPU: on_mock_device.py [--default] SCRIPT ARGUMENT ...

With --default, a script that names no device makes its tensors there. Each rank leaves device-RANK.json in the working
directory, with what diloco has cost in each step.
"""

import functools
import json
import os
import runpy
import sys
from pathlib import Path

import mock_device
import torch
from device_rank import Waits, passes
from torch import distributed
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

import diloco


class Meter:
    """It leaves out the inner optimizer and its closure, since some of torch's operators wait only on this device."""

    def __init__(self):
        self.learner, self.steps, self._sums = None, [], [0, 0]

    def _add(self, sign):
        now = Waits(self.learner, "mock").count(), torch.ops.mock.bytes_unpinned()
        self._sums = [total + sign * one for total, one in zip(self._sums, now, strict=True)]

    def leave_out(self, sign, optimizer, *_):
        if self.learner and type(optimizer).__module__.startswith("torch."):
            self._add(sign)

    def measure(self, kind, name):
        method = getattr(kind, name)

        @functools.wraps(method)
        def measured(owner, *arguments, **options):
            self.learner = getattr(owner, "learner", owner)
            if self.learner.closed:  # The last pass of a loop trains nothing, and the learner's worker has ended.
                return method(owner, *arguments, **options)
            self._add(-1)
            result = method(owner, *arguments, **options)
            self._add(1)
            if name == "step":
                self.steps.append(self._sums)
                self._sums = [0, 0]
                Waits(self.learner, "mock").rest()  # A pass is counted before the worker launches its kernels.
                self._report()
            return result

        setattr(kind, name, measured)

    def _report(self):
        waits, unpinned = zip(*self.steps, strict=True)
        report = {"waits": waits, "unpinned": unpinned, "launches": torch.ops.mock.launches(), **passes(self.learner)}
        Path(f"device-{self.learner.rank}.json").write_text(json.dumps(report))


def in_place_of_nccl(backend=None, init=distributed.init_process_group, **options):
    init("gloo", **options)
    mock_device.attach_collectives()


mock_device.install()
os.environ.update(ACCELERATE_TORCH_DEVICE="mock:0", USE_HUB_KERNELS="NO")  # transformers has fixed lists of devices
distributed.Backend.default_device_backend_map["mock"] = "gloo"
distributed.init_process_group = in_place_of_nccl
meter = Meter()
register_optimizer_step_pre_hook(functools.partial(meter.leave_out, 1))
register_optimizer_step_post_hook(functools.partial(meter.leave_out, -1))
meter.measure(diloco.DiLoCoOptimizer, "step")
meter.measure(diloco.DiLoCoOptimizer, "add_tokens")
meter.measure(diloco.Learner, "step")
meter.measure(diloco.Learner, "report_loss")
del sys.argv[0]
if sys.argv[0] == "--default":
    del sys.argv[0]
    torch.set_default_device("mock")
runpy.run_path(sys.argv[0], run_name="__main__")
