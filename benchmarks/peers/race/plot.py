"""Held-out loss against wall time for the first seed, with one panel for each scenario with a constant rate."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.peers.race.rules import CONTESTANTS, DECAYS, LEARNERS, SCENARIOS, SEED, Record
from benchmarks.peers.race.standings import NAMES, TITLES, seconds

COLOURS = {"ours": "#0072B2", "torchft": "#D55E00", "by_hand": "#009E73", "ddp": "#555555"}


def panel(axes: Axes, heats: Record, target: float) -> None:
    axes.axhline(target, color="black", linewidth=0.8, linestyle="--")
    axes.annotate(
        f"target {target:.3f}",
        (0.55, target),
        (0, -13),
        xycoords=("axes fraction", "data"),
        textcoords="offset points",
        ha="center",
    )
    for name in (name for name in CONTESTANTS if name in heats):
        times, losses, _ = zip(*heats[name]["curve"], strict=True)
        reached = seconds(heats[name] | {"target": target})
        label = f"{NAMES[name]}: " + ("not reached" if reached is None else f"{reached:.0f} s")
        axes.plot(times, losses, color=COLOURS[name], linewidth=2.2 if name == "ours" else 1.6, label=label)
        if reached is not None:
            axes.plot(reached, target, "o", color=COLOURS[name], markeredgecolor="white", markersize=9, zorder=3)
    axes.set_xlabel("Wall time (s)")
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    if heats:
        axes.legend(title="Time to the target", frameon=False, alignment="left")


def draw(results: Record) -> Figure:
    figure = Figure(figsize=(10, 4), layout="constrained")
    constant = [scenario for scenario in SCENARIOS if scenario not in DECAYS]
    scenarios = [scenario for scenario in constant if results["heats"].get(scenario)] or constant
    (panels,) = figure.subplots(1, len(scenarios), sharex=True, sharey=True, squeeze=False)
    for axes, scenario in zip(panels, scenarios, strict=True):
        panel(axes, results["heats"].get(scenario, {}), results["target"])
        axes.set_title(TITLES[scenario])
    panels[0].set(ylabel="Held-out loss", xlim=(0, None), ylim=(results["target"] - 0.2, results["target"] + 1.4))
    heading = (
        f"{LEARNERS} learners, {results['parameters'] / 1e3:.0f} k parameters, {results['rate_mbit']} Mbit/s links"
    )
    if ddp := results["heats"].get("equal", {}).get("ddp"):
        heading += f", on which DDP communicates {100 * ddp['pace'][0]['blocked_share']:.0f} % of the time"
    figure.suptitle(f"Seed {SEED}: {heading}")
    return figure
