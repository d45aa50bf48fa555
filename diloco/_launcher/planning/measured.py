"""Makes the workload of a forecast from a trial or a model, and from samples of the work that are timed here."""

from __future__ import annotations

import math
import tempfile
from dataclasses import replace
from pathlib import Path

from diloco._base.footprint import WEIGHTS
from diloco._base.light import light
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning.trial import Trial
from diloco._launcher.state.writes import time_to_write
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.doctor.model import parameter_count
from diloco._tools.doctor.samples import codec_seconds, has_gpu_with_kernels, merge_cost
from diloco._tools.forecast.workload import Workload

USUAL_STEPS = 10_000  # of a script that does not tell


def of_model(specs: list[Spec], options: LaunchOptions, step_s: float, steps: int) -> Workload:
    """Takes the learners to have GPUs, with the CUDA kernels."""
    settings, parameters = options.given_settings, parameter_count(specs)
    return Workload(
        _C.fragment_loads(specs, settings),
        merge_cost(specs, settings, options.torch_device),
        step_s,
        steps or USUAL_STEPS,
        settings,
        write_s_per_byte=time_to_write(Path(tempfile.gettempdir()), WEIGHTS * parameters) / (WEIGHTS * parameters),
        in_bf16=all(dtype == "bfloat16" for _, _, dtype, _ in specs),
        reacts_late=True,
    )


def length_of(trial: Trial, options: LaunchOptions) -> int:
    """Returns the steps of the whole run, or 0 if neither a budget nor the script tells them."""
    budget = int(options.given_settings.get("max_tokens", 0))
    return math.ceil(budget / trial.tokens_per_step) if budget and trial.tokens_per_step else trial.timed.steps


def of_trial(trial: Trial, options: LaunchOptions, steps: int) -> Workload:
    work = of_model(trial.specs, options, trial.timed.step_s, steps)
    encode_s = adopt_s = 0.0
    if not (trial.timed.on_gpu and has_gpu_with_kernels()):
        encode_s, adopt_s = codec_seconds(trial.specs, light.complete_settings(work.settings))
    anchors = options.learners * WEIGHTS * work.parameters  # They count among diloco's copies.
    return replace(
        work,
        learners=options.learners,
        start_s=trial.start_s,
        memory=max(0, trial.memory - anchors),
        encode_s=encode_s / options.ranks,
        adopt_s=adopt_s / options.ranks,
        reacts_late=trial.timed.on_gpu or options.ranks > 1,
        orthogonal=trial.timed.orthogonal,
    )
