"""The check `interval`: how often the model will be synced, from samples of the work that are timed on this machine."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping

from diloco._base.display.forecast import Forecast
from diloco._model.native import _C
from diloco._model.parameters import Spec
from diloco._tools.doctor.report import Report, State

_SAMPLE = 1 << 22  # elements
_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


def bytes_per_s(link: str) -> float:
    """ValueError unless the unit says that it is bits, because `MB/s` and a bare number are easily misread."""
    found = re.fullmatch(r"(\d+\.?\d*|\.\d+)\s*([kKmMgGtT]?)((?i:bits?(/s)?)|bps|b/s)", link.strip())
    if not found or not 0 < float(found[1]) < math.inf:
        raise ValueError(
            f"--link: expected a rate in bits per second above 0, written as 100Mbit or 2.5Gbit/s; got '{link}'"
        )
    return float(found[1]) * _PREFIXES[found[2].lower()] / 8


def encode_seconds(specs: list[Spec], settings: Mapping[str, str], threads: int) -> float:
    """What a learner's CPU needs to encode the model, and to decode what it sent and what it gets."""
    count = sum(math.prod(shape) for _, shape, _, _ in specs)
    sample, native = max(1, min(count, _SAMPLE)), _C.Workloads(threads)
    native.add_codec(sample)
    codec = settings["wire_dtype"] if f"encode {settings['wire_dtype']}" in native.bytes() else "bf16"
    encode, decode = (min(native.run(f"{what} {codec}") for _ in range(3)) for what in ("encode", "decode"))
    return (encode + 2 * decode) * count / sample


def report_interval(report: Report, forecast: Forecast, caveat: str = "") -> None:
    state: State = "ok" if forecast.bound == "learner" and not caveat else "note"
    values = {"steps": forecast.steps, "seconds": forecast.seconds, "bound": forecast.bound}
    report.add("interval", state, f"{forecast} {caveat}".strip(), **values)
