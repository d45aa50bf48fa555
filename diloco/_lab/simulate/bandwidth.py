"""How much bandwidth a compute utilisation needs: Streaming DiLoCo's table 4, and those of two papers after it."""

from __future__ import annotations

import math
from collections.abc import Mapping

from diloco._lab.simulate import published
from diloco._lab.simulate.core import Spec, bandwidth
from diloco._lab.simulate.parameters import value
from diloco._lab.simulate.table import Cell, PaperTable, TableCheck

STEP = (1e3 / 1e-1) ** (1 / 49)  # the papers' grid: 50 points from 0.1 to 1000 Gbit/s
GRID = [0.1 * STEP**i for i in range(50)]
WITHIN_ONE, AT_MOST = 0.9, 2  # share of the cells within one step of the grid, and steps of the others

METHODS: dict[str, Spec] = {
    "data-parallel": {"exchange": "data_parallel", "bits": 16.0},
    "DiLoCo": {"exchange": "diloco", "bits": 16.0, "sync_every": 100},
    "Streaming": {"exchange": "streaming", "bits": 16.0, "sync_every": 100},
    "Streaming, overlap": {"exchange": "streaming", "bits": 16.0, "sync_every": 100, "overlap_steps": 1},
    "Streaming, overlap, FP4": {"exchange": "streaming", "bits": 4.0, "sync_every": 100, "overlap_steps": 1},
}
EAGER: dict[str, Spec] = {
    "1 outer step, H = 30": {"exchange": "streaming", "bits": 4.0, "sync_every": 30, "overlap_steps": 29},
    "1 outer step, H = 100": {"exchange": "streaming", "bits": 4.0, "sync_every": 100, "overlap_steps": 99},
    "1 inner step, H = 30": {"exchange": "streaming", "bits": 4.0, "sync_every": 30, "overlap_steps": 1},
}


def job(model: tuple[int, float, float], method: Spec, share: float | None = None) -> Spec:
    layers, parameters, step_s = model
    part = value("payload_share") if share is None else share
    return {"layers": layers, "parameters": part * parameters, "step_s": step_s, **method}


def needed(spec: Spec, targets: tuple[float, ...] = published.TARGETS) -> list[float]:
    """Returns the Gbit/s that each target needs, or infinity beyond the grid."""
    return [found or math.inf for found in bandwidth({**spec, "targets": list(targets)})["needed"]]


def steps_apart(ours: float, paper: float) -> int:
    """Counts the steps of the grid to the nearest of its points that is printed as `paper`, with one decimal."""
    if math.isinf(ours):
        return len(GRID)
    place = round(math.log(ours / GRID[0], STEP))
    printed = [i for i, point in enumerate(GRID) if abs(point - paper) <= 0.0501]
    nearest = min(range(len(GRID)), key=lambda i: abs(math.log(GRID[i] / paper)))
    return min((place - i for i in printed or [nearest]), key=abs)


def rows_of(
    group: str,
    models: dict[str, tuple[int, float, float]],
    methods: dict[str, Spec],
    paper: Mapping[str, Mapping[str, tuple[float, ...]]],
    share: float | None = None,
) -> list[tuple[str, list[Cell]]]:
    rows = []
    for size, by_method in paper.items():
        for name, figures in by_method.items():
            cells = [
                {
                    "group": group,
                    "model": size,
                    "system": name,
                    "utilisation": 100.0 * target,
                    "gbit_per_s": ours,
                    "paper": figure,
                    "difference": steps_apart(ours, figure),
                    "pass": abs(steps_apart(ours, figure)) <= 1,
                }
                for target, ours, figure in zip(
                    published.TARGETS, needed(job(models[size], methods[name], share)), figures, strict=True
                )
            ]
            rows.append((f"{size}, {name}", cells))
    return rows


def enough(name: str, cells: list[Cell]) -> TableCheck:
    one = sum(abs(cell["difference"]) <= 1 for cell in cells)
    two = sum(abs(cell["difference"]) <= AT_MOST for cell in cells)
    sentence = f"{name}: {one} of {len(cells)} cells within one step of the grid, {two} within two"
    return TableCheck(sentence, one >= WITHIN_ONE * len(cells) and two == len(cells))


def by_target(name: str, title: str, source: str, rows: list[tuple[str, list[Cell]]]) -> PaperTable:
    unit = "Gbit/s; ! is more than one step (a factor of 1.2068) away"
    return PaperTable(name, title, source, unit, tuple(f"{100 * target:.0f} %" for target in published.TARGETS), rows)


def table_bandwidth(seed: int, workers: int) -> PaperTable:
    del seed, workers  # nothing is drawn
    rows = rows_of("streaming", published.MODELS, METHODS, published.TABLE_4)
    title = "Bandwidth for a compute utilisation, H = 100, fragments of 3 layers"
    table = by_target("bandwidth", title, f"table 4 of {published.STREAMING}", rows)
    table.checks = [enough("table 4", table.cells), *sentence_of_five_billion(table)]
    nominal = rows_of("streaming", published.MODELS, METHODS, published.TABLE_4, share=1.0)
    plain = enough("table 4", [cell for _, cells in nominal for cell in cells]).text
    table.notes.append(f"With every nominal parameter on the wire (payload_share 1, nothing calibrated): {plain}.")
    return table


def fragment_gbit(parameters: float, bits: float, fragments: int, overlap_steps: int, step_s: float) -> float:
    """Returns the rate at which one fragment arrives within tau steps: bits * N / (P * tau * step)."""
    return bits * parameters / (fragments * max(1, overlap_steps) * step_s) / 1e9


def sentence_of_five_billion(table: PaperTable) -> list[TableCheck]:
    """Checks the paper's 1.7 against 104 Gbit/s for five billion parameters."""
    fragments, tau = int(value("num_fragments")), int(value("overlap_steps"))
    decoupled = fragment_gbit(5e9, 16.0, fragments, tau, 1.0)
    sustained = fragment_gbit(5e9, 16.0, fragments, 1, 1.0)
    together = needed(job((32, 5e9, 1.0), METHODS["data-parallel"]), (0.95,))[0]
    table.more["five_billion"] = {"decoupled_gbit_per_s": decoupled, "data_parallel_gbit_per_s": together}
    table.notes.append(f"Two fragments are in flight at a time then: {sustained:.1f} Gbit/s in each direction.")
    return [
        TableCheck(
            f"5 billion parameters, 1 s: a fragment within tau = {tau} steps needs {decoupled:.2f} Gbit/s "
            f"({published.DECOUPLED_GBIT:g}), data-parallel at 95 % {together:.1f} ({published.DATA_PARALLEL_GBIT:g})",
            abs(steps_apart(decoupled, published.DECOUPLED_GBIT)) <= 1
            and abs(steps_apart(together, published.DATA_PARALLEL_GBIT)) <= 1,
        )
    ]


def table_scaling(seed: int, workers: int) -> PaperTable:
    """Tabulates data-parallel and DiLoCo by H, from the scaling laws' wall-clock section."""
    del seed, workers
    rows: list[tuple[str, list[Cell]]] = []
    for (size, every), figures in published.TABLE_SCALING.items():
        name = f"DiLoCo, H = {every}" if every else "data-parallel"
        method: Spec = METHODS["DiLoCo"] | {"sync_every": every} if every else METHODS["data-parallel"]
        rows += rows_of("scaling", published.SCALING_MODELS, {name: method}, {size: {name: figures}})
    title, source = (
        "Bandwidth for a compute utilisation, DiLoCo by H",
        f"the table of utilisations of {published.SCALING}",
    )
    table = by_target("bandwidth-scaling", title, source, rows)
    table.checks = [enough("all models", table.cells)]
    return table


def table_eager(seed: int, workers: int) -> PaperTable:
    del seed, workers
    rows = rows_of("eager", published.MODELS, EAGER, published.TABLE_EAGER)
    title = "Bandwidth for a compute utilisation, eager updates, FP4"
    table = by_target("bandwidth-eager", title, f"the table of bandwidths of {published.EAGER}", rows)
    table.checks = [enough("all models", table.cells)]
    return table


def utilisations(spec: Spec, points: list[float]) -> list[float]:
    found: list[float] = bandwidth({**spec, "gbit_per_s": points})["utilisation"]
    return found
