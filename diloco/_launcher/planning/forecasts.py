"""Puts a forecast together for `diloco doctor`: from a script or a model, and the described sites."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from typing import Any

from diloco._base.display.units import bit_rate, duration
from diloco._base.errors import counted
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning import measured, scratch
from diloco._launcher.planning.description import Described
from diloco._launcher.planning.plans import Rental
from diloco._launcher.planning.table import columns_of, text_of
from diloco._launcher.planning.trial import run_trial
from diloco._model.parameters import Spec
from diloco._tools.doctor.model import load_specs
from diloco._tools.doctor.report import Report, Wrong, report_interval
from diloco._tools.doctor.samples import has_gpu_with_kernels
from diloco._tools.forecast.workload import Workload
from diloco._tools.report import cores


@dataclass(frozen=True)
class Question:
    options: LaunchOptions  # of the launch at each site
    layouts: list[list[Described]]  # the sites of each column
    is_hosted: bool = False
    steps: int = 0  # of the script alone, if the user has given them


class Answer:
    def __init__(
        self, question: Question, work: Workload, notes: list[str], *, on_gpus: bool, may_borrow: bool
    ) -> None:
        self._work, self._notes = work, notes
        first = Rental(work, question.options, [], on_gpus, may_borrow, question.is_hosted)
        self.columns = columns_of([replace(first, sites=sites) for sites in question.layouts])

    def lines(self) -> Iterator[str]:
        work, sites = self._work, self.columns[-1].rental.sites
        yield (
            f"The model has {work.parameters:,} trained parameters. The run has {work.steps:,} steps of "
            f"{duration(work.step_s)}, with {counted(work.learners, 'learner')} at each site."
        )
        own = f"this machine's {counted(cores(), 'core')} (--first-site cores=N changes that)"
        yield f"The first site has {_link(sites[0])}, and {counted(sites[0].cores, 'core') if sites[0].cores else own}."
        for site in dict.fromkeys(sites[1:]):
            who = "Each other site" if len(set(sites[1:])) == 1 else counted(sites[1:].count(site), "site")
            speed = "" if site.speed == 1 else f", {site.speed:g} times this machine's speed"
            late = f"launched {duration(site.late_s)} later (--site late_s=S changes that)"
            yield f"{who}: {_link(site)}{speed}, a round trip of {site.rtt_ms:g} ms, and {late}."
        yield from ["", text_of(self.columns), *self._notes]

    def values(self) -> dict[str, Any]:
        columns = [column.values() for column in self.columns]
        return {"parameters": self._work.parameters, "workload": asdict(self._work), "columns": columns}


def _link(site: Described) -> str:
    return f"{bit_rate(site.up)} up and {bit_rate(site.down)} down"


def for_script(question: Question) -> Answer:
    print("Running the script for a few steps in a scratch folder.", file=sys.stderr, flush=True)
    trial = run_trial(question.options)
    steps = question.steps or measured.length_of(trial, question.options)
    notes = ["The times leave out the script's evaluations and checkpoints, and the disks leave out its own files."]
    if not steps:
        notes.append("The script does not tell its length, so that is assumed. Give --steps or --max-tokens.")
    if not scratch.can_confine():
        notes.append("This kernel lacks Landlock, so only Python's own writes were kept in the scratch folder.")
    work, on_gpus = measured.of_trial(trial, question.options, steps), trial.timed.on_gpu
    return Answer(question, work, notes, on_gpus=on_gpus, may_borrow=on_gpus and has_gpu_with_kernels())


def for_model(question: Question, model: str, step_s: float) -> Answer:
    try:
        return _for_specs(question, load_specs(model), step_s)
    except Wrong as wrong:
        raise ValueError(str(wrong)) from None


def _for_specs(question: Question, specs: list[Spec], step_s: float) -> Answer:
    notes = ["The learners are taken to have GPUs. The script's start, its own memory and its files are left out."]
    if not question.steps:
        notes.append("The length of the run is assumed. Give --steps for yours.")
    work = measured.of_model(specs, question.options, step_s, question.steps)
    return Answer(question, work, notes, on_gpus=True, may_borrow=False)


def add_to(report: Report, question: Question, step_s: float) -> None:
    """Adds the forecast for the report's model, and the check `interval` for the most sites in it."""
    try:
        answer = _for_specs(question, report.specs, step_s)
    except ValueError as error:
        return report.wrong("interval", Wrong(str(error)))
    report.forecast, report.forecast_lines = answer.values(), list(answer.lines())
    last = answer.columns[-1].rental.prediction
    sites = f"That is for {counted(len(last.sites), 'site')}."
    report_interval(report, last.run, sites, merges_on_gpu=last.sites[0].merges_on_gpu)
