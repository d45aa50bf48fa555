"""Measures the held-out loss of the copies of the weights that the run and its baselines have left.

The run's copies are the global weights as the reference learner last received them.
"""

from __future__ import annotations

import math
from dataclasses import replace

import torch

from diloco._lab.demo.plan import REFERENCE, SLOWDOWN, DemoFolder
from diloco._lab.demo.record import DemoRecord, LossPoint
from diloco._lab.workload import data
from diloco._lab.workload.model import CONTEXT, ByteModel, held_out_loss

CURVE_WINDOWS = 96
FINAL_WINDOWS = 512  # for the losses that are compared


def evaluate(folder: DemoFolder, record: DemoRecord, origin: float) -> None:
    """Fills in the record's losses, and removes the copies between the first and the last one."""
    model, text, losses = ByteModel(), data.load_part(data.HELD_OUT, len(SLOWDOWN)), record.losses
    few, many = (data.held_out_windows(text, count, CONTEXT) for count in (CURVE_WINDOWS, FINAL_WINDOWS))

    def measured(name: str) -> tuple[list[LossPoint], float, float]:
        """Returns the curve, and the first and the last loss on the larger set."""
        curve, ends, files = [], [], sorted(folder.weights(name).glob("*.pt"))
        for file in files:
            saved = torch.load(file, weights_only=True)
            model.load_state_dict(saved["weights"])
            curve.append(LossPoint(saved["t"] - origin, saved["step"], saved["tokens"], held_out_loss(model, few)))
            if file in (files[0], files[-1]):
                ends.append(held_out_loss(model, many))
            else:
                file.unlink()
        return (curve, ends[0], ends[-1]) if files else ([], math.nan, math.nan)

    curve, losses.start, losses.end = measured(REFERENCE)
    losses.curve = [replace(point, tokens=record.tokens(until=point.t)) for point in curve]
    losses.alone_curve, _, losses.alone = measured("alone")
    losses.data_parallel_curve, _, losses.data_parallel = measured("data-parallel")
