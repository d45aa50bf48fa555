"""The README's picture: the table of the speed-up in time, drawn against the bandwidth."""

from __future__ import annotations

from matplotlib.figure import Figure

from benchmarks.quality.link_tables import LEARNERS, LINKS, MBIT_OF_1B, times_on
from benchmarks.quality.results import PAGE, Results

PICTURE = PAGE.with_name("speed_up.png")
OURS, TORCHFT, DDP, GREY = "#0b62c4", "#2b8a3e", "#c4570b", "#777777"
STYLES = ("o-", OURS, 2.5), ("o--", OURS, 1.3), ("^-", TORCHFT, 1.3), ("s-", DDP, 1.3)


def picture(results: Results) -> Figure:
    figure = Figure(figsize=(9, 4.2), dpi=110, layout="constrained")
    axes, rows, places = figure.subplots(), [times_on(results, link) for link in LINKS], range(len(LINKS))
    for name, (style, color, width) in zip(rows[0], STYLES, strict=True):
        axes.plot(places, [row[name].value for row in rows], style, color=color, lw=width, label=name)
    for value, name in (1, "one machine"), (LEARNERS, "ideal"):
        axes.axhline(value, ls=":", color=GREY, lw=1)
        axes.annotate(name, (0.5, value), (0, 3), textcoords="offset points", ha="right", color=GREY)
    axes.set_xticks(places, [f"{MBIT_OF_1B / link:,.0f} Mbit/s" if link else "unlimited" for link in LINKS])
    axes.set(xlabel="equivalent bandwidth for a model of 1 B parameters and 1 s per step", ylim=(0, LEARNERS + 1))
    axes.set_ylabel(f"speed-up of {LEARNERS} machines at equal loss")
    axes.legend(frameon=False, loc="upper right", bbox_to_anchor=(1, 0.89), fontsize=9)
    return figure
