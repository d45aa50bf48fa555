"""Tells what a launch has gained: in sentences, in `result.json`, and as the picture at the top of the report."""

from __future__ import annotations

import html
from collections.abc import Collection, Iterator
from statistics import fmean
from typing import Any

from diloco._base.display import units
from diloco._base.errors import coded, counted
from diloco._launcher.core.accounts import Gain
from diloco._launcher.core.idle_sites import LOSSES, remedy, site_name
from diloco._launcher.core.view import site_of

_NAMED_BELOW = 0.5  # of its time in merged training
_LABELLED_FROM = 0.05  # of a bar
_USES = {"merged": "merged training", "dropped": "dropped work", "absent": "absence"}


def sentences(gain: Gain, unit: str, warned: Collection[str], *, in_lockstep: bool) -> Iterator[str]:
    """Yields the speed, and then where the time of unproductive sites went. `warned` are those that were idle."""
    rate, speed = gain.tokens / gain.seconds, ""
    if gain.speed_up is not None:
        who = counted(len(gain.sites), "site" if gain.has_sites else "learner")
        speed = (
            f"{who} trained {gain.speed_up:.1f} times as fast as {site_name(gain.baseline)} alone, judged by its pace. "
        )
    amount = f"{rate:,.0f}" if rate >= 100 else f"{rate:.3g}"
    yield f"{speed}The launch merged {amount} {unit} a second over {units.duration(gain.seconds)}."
    for loss, phrase in LOSSES.items():
        times = {name: site.time for name, site in gain.sites.items() if site.time.largest_loss == loss}
        if not (names := [name for name, time in times.items() if time.shares["merged"] < _NAMED_BELOW]):
            continue
        *others, last = map(site_name, names)
        who = f"{', '.join(others)} and {last}" if others else last
        text = f"Of that time, {who} spent {fmean(times[name].shares[loss] for name in names):.0%} {phrase}."
        is_idle = any((name if gain.has_sites else site_of(name)) in warned for name in names)
        yield coded("site-idle", f"Warning: {text} {remedy(loss, in_lockstep=in_lockstep)}.") if is_idle else text


def record(gain: Gain) -> dict[str, Any]:
    rows = [
        {"name": name, "learners": site.learners, "tokens": site.tokens}
        | {f"{use}_s": round(seconds, 3) for use, seconds in site.time._asdict().items()}
        for name, site in gain.sites.items()
    ]
    speed = {"tokens_per_s": gain.tokens / gain.seconds, "speed_up": gain.speed_up, "baseline": gain.baseline}
    return {"seconds": gain.seconds, "tokens": gain.tokens, **speed, "sites" if gain.has_sites else "learners": rows}


def picture(gain: Gain, lines: list[str]) -> str:
    """Returns HTML with these lines and a bar for each site. The report's style sheet has its classes."""
    rows = []
    for name, site in gain.sites.items():
        bar = "".join(_part_of_bar(use, share) for use, share in site.time.shares.items() if share >= 0.001)
        cells = (
            html.escape(site_name(name)),
            f"{site.tokens / max(1, gain.tokens):.0%}",
            f'<div class="uses">{bar}</div>',
        )
        rows.append(f"<tr>{''.join(f'<td>{cell}</td>' for cell in cells)}</tr>")
    uses = "merged", *LOSSES
    legend = "".join(f'<small><i class="{use}"></i>{_USES.get(use, use)}</small> ' for use in uses)
    head = f"<tr><th></th><th>of the merged work</th><th>{legend}</th></tr>"
    text = "".join(f"<p>{html.escape(line)}</p>" for line in lines)
    return f'<figure id="gain">{text}<table>{head}{"".join(rows)}</table></figure>'


def _part_of_bar(use: str, share: float) -> str:
    label, title = f"{share:.0%}" if share >= _LABELLED_FROM else "", f"{share:.1%} {_USES.get(use, use)}"
    return f'<span class="{use}" style="flex: {share:.4f}" title="{title}">{label}</span>'
