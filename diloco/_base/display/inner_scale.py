"""Describes the scale of the inner step."""

from __future__ import annotations

from diloco._base.shard_status import Status


def inner_scale_text(status: Status) -> str:
    """Returns what the inner step uses, or "" if it has the script's own settings."""
    scale = status.get("effective", {}).get("inner_scale", {})
    if set(scale.values()) <= {1}:
        return ""
    return (
        f"{scale['rate']:.3g} times the script's learning rate and its momentum to the power "
        f"{scale['momentum_power']:.3g}, and raises an Adam beta2 below 0.999 to the power "
        f"{scale['variance_power']:.3g}"
    )
