"""Describes the scale of the inner step."""

from __future__ import annotations

from diloco._base.shard_status import Status


def inner_scale_text(status: Status) -> str:
    """Returns what the inner step uses, or "" if it has the script's own settings."""
    scale = status.get("effective", {}).get("inner_scale", {})
    if set(scale.values()) <= {1}:
        return ""
    times = "" if scale["rate"] == 1 else f"{scale['rate']:.3g} times "
    return f"{times}the script's learning rate, and any momentum to the power of {scale['momentum_power']:.3g}"
