"""Formats sizes, durations and counts for display."""

from __future__ import annotations

from typing import Any

DESCRIBED_AT = 4  # A learner describes its script at this step, when it shows whether all have the same tokens.
UNIT = "the unit of their counts"  # Under this name a learner describes that it counts "samples" or "steps" as tokens.


def duration(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    if 0 < seconds < 0.001:
        return f"{1000 * seconds:.2g} ms"
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    if seconds < 120:
        return f"{seconds:.1f} s"
    if seconds < 7200:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"


def size(count: float) -> str:
    for unit in ("B", "KiB", "MiB", "GiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def bit_rate(bytes_per_s: float) -> str:
    """Formats a rate in decimal bits, as networks are sold."""
    bits = 8 * bytes_per_s
    for unit in ("bit/s", "kbit/s", "Mbit/s"):
        if bits < 999.5:  # 1000 when rounded
            return f"{bits:.3g} {unit}"
        bits /= 1000
    return f"{bits:.3g} Gbit/s"


def ledger_shares(ledger: dict[str, Any]) -> str:
    """Formats a ledger as shares, because it counts each token once for every fragment."""
    parts = {"merged": ledger["merged"], "in flight": ledger["in_flight"], "not merged yet": ledger["outstanding"]}
    parts |= {why if why == "lost" else f"discarded ({why})": count for why, count in ledger["discarded"].items()}
    return ", ".join(f"{count / max(1, ledger['processed']):.1%} {name}" for name, count in parts.items() if count)


def device_merges(device: dict[str, Any]) -> str:
    """Formats the `merge_device` entry of a status."""
    reason = f" ({device['reason']})" if device["fallbacks"] else ""
    return f"{device['merges']:,} on {device['name']}, and {device['fallbacks']:,} fell back to the host{reason}"
