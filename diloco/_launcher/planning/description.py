"""Reads the short descriptions of sites that `diloco doctor` takes."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from diloco._base.light import light

MOST_SITES = 64
_PREFIXES = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


@dataclass(frozen=True)
class Described:
    """One site. The bandwidths are in bytes per second."""

    up: float = 1e9 / 8
    down: float = 1e9 / 8
    rtt_ms: float = 40.0  # to the first site
    speed: float = 1.0
    late_s: float = 60.0
    cores: int = 0  # 0 stands for those of this machine
    gpu: bool = False  # whether it has one for the merge


def bytes_per_s(text: str) -> float:
    """Raises ValueError unless the unit says that it is bits, because `MB/s` and a bare number are easily misread."""
    found = re.fullmatch(r"(\d+\.?\d*|\.\d+)\s*([kKmMgGtT]?)((?i:bits?(/s)?)|bps|b/s)", text.strip())
    if not found or not 0 < float(found[1]) < math.inf:
        raise ValueError(f"expected a bandwidth above 0, written as 100Mbit or 2.5Gbit/s; got '{text}'")
    return float(found[1]) * _PREFIXES[found[2].lower()] / 8


def _number(low: float, high: float, kind: type = float) -> Callable[[str], float]:
    def read(text: str) -> float:
        if not re.fullmatch(r"\d+" if kind is int else r"\d*\.?\d+", text, re.ASCII) or not low <= float(text) <= high:
            raise ValueError(f"expected a {'whole ' * (kind is int)}number from {low:g} to {high:,.0f}, got '{text}'")
        return int(text) if kind is int else float(text)

    return read


_OF_ANY = {"link": bytes_per_s, "up": bytes_per_s, "down": bytes_per_s, "speed": _number(0.01, 100)}
_OF_ANY |= {"cores": _number(1, 4096, int)}
_OF_OTHERS = _OF_ANY | {"count": _number(1, MOST_SITES - 1, int), "rtt_ms": _number(0, 5000), "late_s": _number(0, 1e8)}


def _with_link(text: str | None) -> Described:
    """Returns the site that --link describes, by one bandwidth, or by one for each direction."""
    if text is None:
        return Described()
    try:
        up, down = map(bytes_per_s, text.split(",") if text.count(",") == 1 else [text] * 2)
    except ValueError as error:
        raise ValueError(f"--link: {error}") from None
    return Described(up, down)


def _first_site(text: str, usual: Described) -> Described:
    words = [word.strip() for word in text.split(",")]
    (site,) = _read("--first-site", [word for word in words if word != "gpu"], _OF_ANY, usual, ["gpu"])
    return replace(site, gpu="gpu" in words, late_s=0.0, rtt_ms=0.0)


def _other_sites(text: str, usual: Described) -> list[Described]:
    return _read("--site", text.split(","), _OF_OTHERS, usual, [])


def _read(
    flag: str, words: list[str], readers: dict[str, Callable[[str], float]], usual: Described, bare: list[str]
) -> list[Described]:
    values: dict[str, float] = {}
    for name, _, value in (map(str.strip, word.partition("=")) for word in words if word.strip()):
        if name not in readers:
            near = light.suggest(name, list(readers))
            known = ", ".join([*(f"{one}=" for one in readers), *bare])
            raise ValueError(
                f"{flag}: '{name}' is unknown; " + (f"did you mean {near}=?" if near else f"expected {known}")
            )
        try:
            values[name] = readers[name](value)
        except ValueError as error:
            raise ValueError(f"{flag}: {name}: {error}") from None
    if link := values.pop("link", None):
        values = {"up": link, "down": link} | values
    count = int(values.pop("count", 1))
    return [replace(usual, **values)] * count  # type: ignore[arg-type]


def layouts(count: int, link: str | None, first: str, others: list[str]) -> list[list[Described]]:
    """Returns the sites of each column of the table. Unless they are counted or described, there are 1 to 16."""
    usual = _with_link(link)
    own, described = _first_site(first, usual), [site for text in others for site in _other_sites(text, usual)]
    if count and described and count != 1 + len(described):
        raise ValueError(f"--sites: expected {1 + len(described)}, the first and those of --site, got {count}")
    if max(count, 1 + len(described)) > MOST_SITES:
        raise ValueError(f"expected at most {MOST_SITES} sites, got {max(count, 1 + len(described))}")
    if described:
        return [[own], [own, *described]]
    return [[own, *[usual] * (sites - 1)] for sites in (sorted({1, count}) if count else (1, 2, 4, 8, 16))]
