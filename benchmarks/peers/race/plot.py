"""Held-out loss against wall time, with one panel for each scenario."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.peers.race.rules import CONTESTANTS, LEARNERS, SLOWDOWNS, Record
from benchmarks.peers.race.standings import NAMES, seconds, title

COLOURS = {"ours": "#0072B2", "torchft": "#D55E00", "ddp": "#555555"}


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
        reached = seconds(heats[name], target)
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
    panels = figure.subplots(1, len(SLOWDOWNS), sharex=True, sharey=True)
    for axes, scenario in zip(panels, SLOWDOWNS, strict=True):
        panel(axes, results["heats"][scenario], results["target"])
        axes.set_title(title(scenario))
    panels[0].set(ylabel="Held-out loss", xlim=(0, None), ylim=(results["target"] - 0.2, results["target"] + 0.7))
    heading = (
        f"{LEARNERS} learners, {results['parameters'] / 1e3:.0f} k parameters, {results['rate_mbit']} Mbit/s links"
    )
    if ddp := results["heats"]["equal"].get("ddp"):
        heading += f", on which DDP communicates {100 * ddp['pace'][0]['blocked_share']:.0f} % of the time"
    figure.suptitle(heading)
    return figure
