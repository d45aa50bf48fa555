"""Every parameter of the lab's models in one place: published, or calibrated and why."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

YEAR_S = 365.25 * 86400.0


@dataclass(frozen=True)
class Assumption:
    value: float
    unit: str
    origin: str  # published | calibrated | chosen
    reason: str


PARAMETERS: dict[str, Assumption] = {
    "mtbi_chip_s": Assumption(
        YEAR_S, "s", "published", "Decoupled DiLoCo, chaos experiments: a chip is interrupted once a year"
    ),
    "slice_chips": Assumption(
        256, "chips", "chosen", "the paper takes away whole slices and does not say their size; a slice of v5e has 256"
    ),
    "downscale_s": Assumption(
        8,
        "s",
        "calibrated",
        "not published; with upscale_s fitted to table 1a, where an elastic failure costs 20 s "
        "(2.4 million chips) to 35 s (few chips)",
    ),
    "upscale_s": Assumption(22, "s", "calibrated", "see downscale_s: what comes back during a stop costs nothing"),
    "repair_s": Assumption(
        600,
        "s",
        "calibrated",
        "mean time until a slice is back, exponential; not published. With it 0.5 % of the slices are away, "
        "which is the loss that table 1a has with few chips",
    ),
    "restart_s": Assumption(
        78,
        "s",
        "calibrated",
        "a job without elasticity, from failure to training again; fitted to the first row of table 1a, "
        "which implies 60 to 86 s",
    ),
    "jitter": Assumption(
        0.1, "of a step", "published", "Decoupled DiLoCo, heterogeneous learners: variance of 10 % that was injected"
    ),
    "step_s": Assumption(4, "s", "chosen", "goodput hardly depends on it; longer steps are fewer events of the core"),
    "sync_every": Assumption(24, "steps", "published", "Decoupled DiLoCo: H = P = 24"),
    "num_fragments": Assumption(24, "", "published", "Decoupled DiLoCo: P = 24"),
    "overlap_steps": Assumption(2, "steps", "published", "Decoupled DiLoCo: tau = 2"),
    "heartbeat_interval_s": Assumption(
        4, "s", "chosen", "no connection breaks in these simulations, so that fewer heartbeats give the same merges"
    ),
    "heartbeat_timeout_s": Assumption(20, "s", "chosen", "as many intervals as by default"),
}


def value(name: str) -> float:
    return PARAMETERS[name].value


def failures(chips: float, **more: Any) -> dict[str, Any]:
    """Returns one learner's failure model, with the names of csrc/diloco/lab/failures.h."""
    names = ("slice_chips", "mtbi_chip_s", "downscale_s", "upscale_s", "restart_s", "repair_s")
    return {"chips": chips, **{name: value(name) for name in names}, **more}


def settings(**more: Any) -> dict[str, str]:
    """Returns the syncer's settings in every simulation of the lab."""
    names = ("sync_every", "num_fragments", "overlap_steps", "heartbeat_interval_s", "heartbeat_timeout_s")
    of_paper = {name: str(int(value(name))) for name in names} | {"grace": "adaptive"}
    return of_paper | {name: str(setting) for name, setting in more.items()}
