"""The table of `diloco doctor`, with a column for each number of sites."""

from __future__ import annotations

import io
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple

from rich.table import Table

from diloco._base.display.terminal import LiteralConsole
from diloco._base.display.units import bit_rate, duration, size
from diloco._base.errors import counted
from diloco._launcher.planning.plans import Change, Rental
from diloco._tools.forecast.prediction import Needs
from diloco._tools.report import cores

_ESTIMATE = "* This is an estimate from small models, for this bandwidth and run length (docs/reference/forecast.md)."


class Column(NamedTuple):
    rental: Rental
    change: Change | None

    @property
    def needs(self) -> dict[str, Needs]:
        """Those of the first site, and the highest of any other."""
        first, *others = map(self.rental.prediction.needs, range(len(self.rental.sites)))
        most = {"other_sites": Needs(*map(max, zip(*others, strict=True)))} if others else {}
        return {"first_site": first} | most

    def cells(self) -> dict[str, str]:
        rental, found, change = self.rental, self.rental.prediction, self.change
        cells = {
            "The model is saved after": duration(found.time_s),
            "Speed-up over the script alone": f"{rental.sooner:.1f}",
            "Speed-up at equal loss*": _span(rental) or "not studied",
            "Machine-hours": f"{found.machine_s / 3600:,.1f}",
            "Traffic between sites": size(found.traffic),
            "Steps between syncs": f"{found.run.steps:,.0f}",
            "What limits the run": rental.limit,
            "Best change, and its speed-up*": f"{change.name}: {_span(change.rental) or f'{change.rental.sooner:.1f}'}"
            if change
            else "-",
        }
        for key, whose in ("first_site", "First site"), ("other_sites", "Each other site"):
            needs = self.needs.get(key)
            rates = needs and (needs.up_bytes_per_s, needs.down_bytes_per_s)
            cells[f"{whose}: peak memory"] = size(needs.memory) if needs else "-"
            cells[f"{whose}: peak disk"] = size(needs.disk) if needs else "-"
            cells[f"{whose}: link in use"] = bit_rate(max(rates)) if rates and any(rates) else "-"
        return cells

    def values(self) -> dict[str, Any]:
        rental, change = self.rental, self.change
        return {
            "sites": len(rental.sites),
            "time_s": rental.prediction.time_s,
            "sooner": rental.sooner,
            "machine_s": rental.prediction.machine_s,
            "traffic": rental.prediction.traffic,
            "at_equal_loss": rental.at_equal_loss,
            "steps_between_syncs": rental.prediction.run.steps,
            "limit": rental.limit,
            "change": change and change.name,
            "at_equal_loss_with_change": change and change.rental.at_equal_loss,
        } | {key: needs._asdict() for key, needs in self.needs.items()}


def _span(rental: Rental) -> str:
    return " to ".join(dict.fromkeys(f"{one:.1f}" for one in rental.at_equal_loss or ()))


def columns_of(rentals: list[Rental]) -> list[Column]:
    """Simulates the runs and their changes, on all cores."""
    with ThreadPoolExecutor(cores()) as pool:
        changes = list(pool.map(lambda rental: list(rental.changes()), reversed(rentals)))
        usable = [pool.map(_if_it_can_be_forecast, some) for some in changes]
        best = [one.best_of([*filter(None, some)]) for one, some in zip(rentals, reversed(usable), strict=True)]
    return list(map(Column, rentals, best))


def _if_it_can_be_forecast(change: Change) -> Change | None:
    with suppress(ValueError):
        return change if change.rental.gain else None
    return None


def text_of(columns: list[Column]) -> str:
    table = Table("", *(counted(len(one.rental.sites), "site") for one in columns), box=None, pad_edge=False)
    table.columns[0].no_wrap = True
    cells = [one.cells() for one in columns]
    for label in cells[0]:
        table.add_row(label, *(one[label] for one in cells))
    console = LiteralConsole(file=(text := io.StringIO()), width=max(110, shutil.get_terminal_size((120, 0)).columns))
    console.print(table)
    hows = dict.fromkeys(f"For {one.change.name}: {one.change.how}" for one in columns if one.change and one.change.how)
    return "\n".join([*map(str.rstrip, text.getvalue().splitlines()), "", _ESTIMATE, *hows])
