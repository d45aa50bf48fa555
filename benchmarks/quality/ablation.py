"""The table of what each part of the preset's rule is worth, in short runs and in a long one."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.quality.pretraining_tables import SMALL, beside
from benchmarks.quality.results import VARIANTS, AnyRun, Results
from benchmarks.quality.script_tables import AUTO, Table, mean_of, named, on_the_panel, speed_up_of

BY_SETTING = AUTO, f"{AUTO} scale_inner=false", f"{AUTO} trust_radius=0"


def runs_of(method: str) -> list[AnyRun]:
    return [replace(SMALL, method=method), *on_the_panel(method)]


def ablation(results: Results) -> Table:
    """Has a row for each method of BY_SETTING, and one for each file in VARIANTS, whose name is the row's label."""
    yield ["change", "mean speed-up", "least speed-up", "loss of the long run"]
    rows = [
        (f"`{method.removeprefix(AUTO).strip()}`" if method != AUTO else "none", method, results)
        for method in BY_SETTING
    ]
    rows += [(file.stem.replace("_", " "), AUTO, Results(file)) for file in sorted(VARIANTS.glob("*.json"))]
    for label, method, recorded_in in rows:
        long, *_ = recorded_in.losses(*runs_of(method))
        speed_ups = {run.script: speed_up_of(results, run, recorded_in) for run in on_the_panel(method)}
        least = min(speed_ups, key=lambda script: speed_ups[script].value)
        cells = mean_of(list(speed_ups.values())), f"{speed_ups[least]}, {named(least)}"
        yield [label, *map(str, cells), beside(long, results.losses(SMALL)[0])]
