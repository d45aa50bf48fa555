"""The table of what each part of the preset's rule is worth, in short runs and in a long one."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.quality.pretraining_tables import LLAMA, beside
from benchmarks.quality.results import VARIANTS, AnyRun, Results
from benchmarks.quality.script_run import ScriptRun
from benchmarks.quality.script_tables import AUTO, Table, mean_of, on_the_panel, speed_up_of
from benchmarks.quality.scripts import SHORT

BY_SETTING = AUTO, f"{AUTO} scale_inner=false"


def short_runs(method: str) -> list[ScriptRun]:
    return [ScriptRun(method, script, 8) for script in SHORT]


def runs_of(method: str) -> list[AnyRun]:
    return [replace(LLAMA, method=method), *on_the_panel(method), *short_runs(method)]


def ablation(results: Results) -> Table:
    """Has a row for each method of BY_SETTING, and one for each file in VARIANTS, whose name is the row's label."""
    yield ["change", "the panel", "the short scripts", "loss of the long run"]
    rows = [
        (f"`{method.removeprefix(AUTO).strip()}`" if method != AUTO else "none", method, results)
        for method in BY_SETTING
    ]
    rows += [(file.stem.replace("_", " "), AUTO, Results(file)) for file in sorted(VARIANTS.glob("*.json"))]
    for label, method, recorded_in in rows:
        long, *_ = recorded_in.losses(*runs_of(method))
        groups = on_the_panel(method), short_runs(method)
        means = [mean_of([speed_up_of(results, run, recorded_in) for run in runs]) for runs in groups]
        yield [label, *map(str, means), beside(long, results.losses(LLAMA)[0])]
