"""The tables that compare a fine-tuning script under the preset with the same script alone."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean

from benchmarks.quality.results import Results
from benchmarks.quality.run import DATA_PARALLEL
from benchmarks.quality.script_run import ScriptRun, baselines, share_of_gain
from benchmarks.quality.scripts import SCRIPTS

AUTO = "preset=auto"
GOALS = {2: 95, 4: 90, 8: 80}  # percent of the script's gain, by learners
CONDITIONS = {
    "600 steps": [
        ScriptRun(AUTO, "lora", 8, steps=600),
        ScriptRun(AUTO, "full", 8, steps=600),
        ScriptRun(AUTO, "classifier", 2, steps=600),
        ScriptRun(AUTO, "classifier", 8, steps=600),
        ScriptRun(AUTO, "reranker", 8, steps=600),
        ScriptRun(AUTO, "lora", 2, steps=600, rate=10),
        ScriptRun(AUTO, "dpo", 4, steps=600, rate=10),
        ScriptRun(AUTO, "classifier", 4, steps=600, rate=10),
    ],
    "warm-up": [
        ScriptRun(AUTO, "lora", 4, warm_up=0.1),
        ScriptRun(AUTO, "full", 2, rate=10, warm_up=0.1),
        ScriptRun(AUTO, "classifier", 4, steps=600, warm_up=0.1),
    ],
    "constant rate": [ScriptRun(AUTO, "lora", 2, decays=False), ScriptRun(AUTO, "full", 4, decays=False)],
    "unequal speeds": [ScriptRun(AUTO, "lora", 4, slowest=2.0), ScriptRun(AUTO, "full", 4, rate=10, slowest=2.0)],
    "late second site": [ScriptRun(AUTO, "classifier", 4, late=0.25), ScriptRun(AUTO, "full", 2, late=0.25)],
    "slow links": [ScriptRun(AUTO, "lora", 4, steps=600, model_steps=24.0)],
    "bf16": [ScriptRun(AUTO, script, 4, weights="bfloat16") for script in ("lora", "full", "classifier")],
    "QLoRA": [ScriptRun(AUTO, "lora", 4, weights="nf4")],
}


def percentages(results: Results, run: ScriptRun, seeds: Sequence[int]) -> list[float]:
    runs = [replace(run, seed=seed) for seed in seeds]
    return [100 * share_of_gain(*results.losses(*baselines(one), one)) for one in runs]


def beside_ddp(results: Results, run: ScriptRun, seeds: Sequence[int] = (0,)) -> str:
    """A result that misses its goal, or trails DDP by more than the spread of its seeds, is bold."""
    ours = percentages(results, run, seeds)
    ddp = fmean(percentages(results, replace(run, method=DATA_PARALLEL, slowest=1.0, late=0.0, model_steps=0.0), seeds))
    mean, spread = fmean(ours), (max(ours) - min(ours)) / 2
    text = f"{mean:.0f} ± {spread:.0f}" if len(seeds) > 1 else f"{mean:.0f}"
    mark = "**" if mean < GOALS[run.learners] or mean + spread < ddp else ""
    return f"{mark}{text}{mark} ({ddp:.0f})"


def described(results: Results, run: ScriptRun) -> list[str]:
    script, (before, alone) = SCRIPTS[run.script], results.losses(*baselines(run))
    return [script.description, f"{script.lr * run.rate:.0e}".replace("e-0", "e-"), f"{before:.3f} to {alone:.3f}"]


def by_script(results: Results, scripts: Sequence[str], seeds: Sequence[int]) -> Iterator[list[str]]:
    yield ["script", "learning rate", "loss alone", *(f"{learners} learners" for learners in GOALS)]
    for run in (ScriptRun(AUTO, script, rate=rate) for rate in (1, 10) for script in scripts):
        shares = [beside_ddp(results, replace(run, learners=learners), seeds) for learners in GOALS]
        yield [*described(results, run), *shares]


def own_scripts(results: Results) -> Iterator[list[str]]:
    return by_script(results, ("lora", "full", "dpo", "classifier"), (0, 1, 2))


def larger_scripts(results: Results) -> Iterator[list[str]]:
    return by_script(results, ("gpt2-lora", "minilm"), (0,))


def held_out_scripts(results: Results) -> Iterator[list[str]]:
    return by_script(results, ("pythia-70m", "reranker"), (0,))


def script_conditions(results: Results) -> Iterator[list[str]]:
    yield ["condition", "script", "learning rate", "loss alone", "learners", "share of the gain"]
    for name, runs in CONDITIONS.items():
        for run in runs:
            yield [name, *described(results, run), str(run.learners), beside_ddp(results, run)]
