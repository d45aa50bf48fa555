"""The file of `diloco simulate run --config`: every name, its range, its default."""

from __future__ import annotations

import difflib
import math
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli

from diloco._base.config import document
from diloco._lab.simulate.parameters import value


@dataclass(frozen=True)
class Field:
    default: Any  # None: must be given
    low: float = 0.0
    high: float = math.inf
    above: bool = False  # `low` itself is not allowed
    is_count: bool = False
    choices: tuple[str, ...] = ()
    unit: str = ""
    help: str = ""

    def range(self) -> str:
        if self.choices:
            return "one of " + ", ".join(self.choices)
        kind = "a whole number " if self.is_count else ""
        low = f"above {self.low:g}" if self.above else f"at least {self.low:g}"
        return kind + (low if math.isinf(self.high) else f"{low} and at most {self.high:g}")

    def allows(self, given: Any) -> bool:
        if self.choices:
            return given in self.choices
        if isinstance(given, bool) or not isinstance(given, int | float) or not math.isfinite(given):
            return False
        if self.is_count and given != int(given):
            return False
        return (given > self.low if self.above else given >= self.low) and given <= self.high


FIELDS: dict[str, dict[str, Field]] = {
    "fleet": {
        "chips": Field(None, 1, 1e9, is_count=True, help="accelerators of all islands together"),
        "chips_per_slice": Field(8, 1, 1e6, is_count=True, help="chips that fail and return together, such as a host"),
        "mtbi_chip_s": Field(
            value("mtbi_chip_s"), above=True, unit="s", help="mean time between interruptions of one chip"
        ),
        "downscale_s": Field(value("downscale_s"), unit="s", help="pause of an island when it loses a slice"),
        "upscale_s": Field(value("upscale_s"), unit="s", help="pause of an island when a slice returns"),
        "repair_s": Field(value("repair_s"), above=True, unit="s", help="mean time until a slice is back"),
        "repair": Field(
            "exponential", choices=("exponential", "fixed", "weibull"), help="distribution of the repair time"
        ),
        "restart_s": Field(value("restart_s"), unit="s", help="pause of a non-elastic job at every failure"),
        "step_jitter": Field(value("jitter"), high=0.9, help="a step takes 1 +- this times step_s"),
    },
    "model": {
        "parameters": Field(None, 1, 1e14, help="trainable parameters"),
        "layers": Field(32, 1, 10000, is_count=True, help="layers, for the data-parallel comparison"),
        "step_s": Field(1.0, above=True, high=86400, unit="s", help="duration of an inner step"),
        "tokens_per_step": Field(None, 1, 1e12, help="tokens of all islands together, without failures"),
    },
    "run": {
        "learners": Field(8, 1, 256, is_count=True, help="number of islands, M"),
        "min_quorum": Field(1, 1, 256, is_count=True, help="learners that a round needs, K"),
        "sync_every": Field(
            16, 1, 100000, is_count=True, unit="steps", help="time between two syncs, H; the preset fits the default"
        ),
        "num_fragments": Field(16, low=1, high=1000, is_count=True, help="parts of the model, P"),
        "overlap_steps": Field(
            value("overlap_steps"), high=1000, is_count=True, unit="steps", help="time that a transfer may take, tau"
        ),
        "grace": Field("auto", choices=("adaptive", "auto", "none"), help="whether a merge waits for more than K"),
        "wire_bits": Field(
            4, 1, 32, help="uplink bits per parameter, such as 16 for bf16; the preset fits the default"
        ),
    },
    "network": {
        "gbit_per_s": Field(10.0, above=True, high=1e6, unit="Gbit/s", help="bandwidth of an island in each direction"),
        "first_gbit_per_s": Field(
            0.0, high=1e6, unit="Gbit/s", help="that of the island with the syncer, if it differs"
        ),
        "shards": Field(1, 1, 256, is_count=True, help="processes of the syncer, which serve 8 Gbit/s each"),
        "delay_s": Field(0.02, high=60, unit="s", help="one-way delay to the syncer"),
    },
    "goal": {
        "goodput": Field(90.0, above=True, high=99.99, unit="%", help="target for the search of the cheapest M and K")
    },
    "simulate": {"hours": Field(4.0, 0.1, 1000, unit="h", help="simulated time")},
}
GIVEN_TO_TRACE = {"run", "network"}  # what a trace may be replayed with


def unknown(kind: str, name: str, names: list[str]) -> ValueError:
    near = difflib.get_close_matches(name, names, 1)
    hint = f"did you mean {near[0]}?" if near else f"expected one of {', '.join(names)}"
    return ValueError(f"{kind} {name} is unknown; {hint}")


def read(path: Path) -> dict[str, Any]:
    """Parses the TOML file, without checking its fields."""
    text = document(path, "config file")
    try:
        return tomli.loads(text)
    except tomli.TOMLDecodeError as error:
        bare = re.search(r"^\s*(\w+)\s*=\s*(?!true|false|inf|nan)([A-Za-z]\w*)\s*(#.*)?$", text, re.MULTILINE)
        advice = f"; text needs quotes, as in {bare[1]} = '{bare[2]}'" if bare else ""
        raise ValueError(f"{path} is no TOML: {error}{advice}") from None


def with_defaults(given: dict[str, Any], needed: bool = True) -> dict[str, dict[str, Any]]:
    """Checks the configuration, and fills in the defaults.

    Without `needed` those that have no default may be left out.
    """
    for section, names in given.items():
        if section not in FIELDS:
            raise unknown("section", f"[{section}]", [f"[{one}]" for one in FIELDS])
        if not isinstance(names, dict):
            raise ValueError(f"{section} must be a section [{section}], got {names!r}")
        for name in names:
            if name not in FIELDS[section]:
                raise unknown(f"[{section}]", name, list(FIELDS[section]))
    out: dict[str, dict[str, Any]] = {}
    for section, fields in FIELDS.items():
        out[section] = {}
        for name, field in fields.items():
            found = given.get(section, {}).get(name, field.default)
            if found is None:
                if needed:
                    raise ValueError(f"[{section}] {name} is missing; expected {field.range()}: {field.help}")
                continue
            if not field.allows(found):
                quoted = isinstance(found, str) and found.strip()[:1].isdigit()
                advice = "; write a number without quotes" if quoted else ""
                raise ValueError(f"[{section}] {name} must be {field.range()}, got {found!r}{advice}")
            out[section][name] = int(found) if field.is_count else found
    check_combination(out)
    return out


def check_combination(config: dict[str, dict[str, Any]]) -> None:
    """Raises ValueError for fields that contradict each other."""
    run, fleet = config["run"], config["fleet"]
    if run["min_quorum"] > run["learners"]:
        raise ValueError(f"[run] min_quorum must be from 1 to learners = {run['learners']}, got {run['min_quorum']}")
    if run["overlap_steps"] > run["sync_every"]:
        raise ValueError(
            f"[run] overlap_steps must be from 0 to sync_every = {run['sync_every']}, got {run['overlap_steps']}"
        )
    if "chips" in fleet and fleet["chips"] < run["learners"] * fleet["chips_per_slice"]:
        least = run["learners"] * fleet["chips_per_slice"]
        raise ValueError(f"[fleet] chips must be at least learners * chips_per_slice = {least}, got {fleet['chips']}")
