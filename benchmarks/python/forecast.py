"""Compares the forecasts of `diloco doctor` with real launches on shaped links.

    python -m benchmarks.python.forecast [--write] [SET-UP ...]

Each site is a network namespace behind a link to a router. It needs root and an idle machine, and takes three to seven
minutes for each set-up. --write records the launches for tests/python/tools/test_forecast.py, and rewrites the table of
docs/reference/forecast.md from all recorded ones. The exit status is 1 if a forecast misses its bounds.
"""

import argparse
import json
import re
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.pages import filled
from diloco._lab.testing import Host, Process, connect
from diloco._lab.testing.link import Shape
from diloco._launcher.node.processes import parents
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning.description import Described
from diloco._launcher.planning.plans import Rental
from diloco._launcher.planning.table import Column
from diloco._tools.forecast.workload import MergeCost, Workload

HERE = Path(__file__).resolve().parent
RECORD, PAGE = HERE / "forecast.json", HERE.parents[1] / "docs/reference/forecast.md"
TOLERANCE, PEAK_TOLERANCE, PATIENCE_S = 0.2, 0.1, 900.0
SMALL, MEDIUM = ("16", "384", "0.25"), ("64", "384", "0.25")  # of 2.4 M and 9.5 M parameters


class Site(NamedTuple):
    up_mbit: float
    down_mbit: float
    late_s: float = 0.0


class SetUp(NamedTuple):
    script: tuple[str, ...]
    sites: list[Site]
    is_hosted: bool = False


def alike(count: int, mbit: float) -> list[Site]:
    return [Site(mbit, mbit, 15.0 * bool(index) + 4.0 * index) for index in range(count)]


SET_UPS = {
    "a full link at the first site": SetUp((*MEDIUM, "2000"), alike(4, 8)),
    "the same with a quarter of the model and link": SetUp((*SMALL, "2000"), alike(4, 2)),
    "asymmetric links": SetUp((*SMALL, "1200"), [Site(50, 50), Site(0.4, 8, 19), Site(0.4, 8, 23)]),
    "hosted shards": SetUp((*MEDIUM, "3000"), alike(4, 12), is_hosted=True),
    "a slow merge": SetUp(("4", "2560", "0.2", "1000"), alike(2, 1000)),
    "a late site": SetUp((*SMALL, "1000"), [Site(10, 10), Site(10, 10, 19), Site(10, 10, 70)]),
    "sites that wait for the model": SetUp((*MEDIUM, "400"), alike(4, 4)),
}


def forecast_of(set_up: SetUp, folder: Path) -> dict[str, Any]:
    first, *others = set_up.sites
    words = ["--first-site", f"up={first.up_mbit}Mbit,down={first.down_mbit}Mbit", *["--hosted"] * set_up.is_hosted]
    for site in others:
        words += ["--site", f"up={site.up_mbit}Mbit,down={site.down_mbit}Mbit,late_s={site.late_s},rtt_ms=0"]
    command = [sys.executable, "-m", "diloco", "doctor", "--json", "-", "--gpus", "0", *words, *program_of(set_up)]
    forecast = json.loads(subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE).stdout)["forecast"]
    return figures_of(forecast["columns"][-1]) | {"workload": forecast["workload"]}


def forecast_again(name: str, workload: dict[str, Any]) -> dict[str, Any]:
    """Returns today's forecast from what the doctor measured before a recorded launch, on two cores."""
    work, set_up = Workload(**workload | {"merge": MergeCost(*workload["merge"])}), SET_UPS[name]
    sites = [Described(1e6 / 8 * up, 1e6 / 8 * down, 0.0, late_s=late_s, cores=2) for up, down, late_s in set_up.sites]
    rental = Rental(work, LaunchOptions([], "", 1, 1, 1, 0, 0, 60.0), sites, is_hosted=set_up.is_hosted)
    return figures_of(Column(rental, None).values())


def figures_of(column: dict[str, Any]) -> dict[str, Any]:
    peaks = {
        f"{site} {what}": column[site][what] for site in ("first_site", "other_sites") for what in ("memory", "disk")
    }
    return {"time_s": column["time_s"], "steps": column["steps_between_syncs"], "limit": column["limit"], **peaks}


def program_of(set_up: SetUp) -> list[str]:
    return [str(HERE / "forecast_script.py"), *set_up.script]


def launch(set_up: SetUp, folder: Path, stack: ExitStack) -> dict[str, float]:
    """Launches the sites at their times, and watches their memory and disk until all have ended."""
    router = stack.enter_context(Host("router"))
    router.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
    hosts, addresses = [stack.enter_context(Host(f"s{index}")) for index in range(len(set_up.sites))], []
    for host, site in zip(hosts, set_up.sites, strict=True):
        link = stack.enter_context(connect(host, router, rate_mbit=site.up_mbit, back=Shape(site.down_mbit)))
        host.run("ip", "route", "add", "default", "via", link.address(router))
        addresses.append(link.address(host))

    def diloco(host: Host, *words: str) -> Process:
        return stack.enter_context(
            Process([sys.executable, "-m", "diloco", *words], name=host.name, place=host, cwd=folder)
        )

    def start(index: int) -> Process:
        role = ["--listen", f"{addresses[index]}:0"] if set_up.is_hosted or not index else []
        role += ["--join", f"s{index}.invite"] if index else ["--shards", str(len(hosts) if set_up.is_hosted else 1)]
        return diloco(hosts[index], "launch", *role, "--learners=1", "--gpus=0", f"--out=s{index}", *program_of(set_up))

    began, launchers, peaks = time.time(), {0: start(0)}, dict[str, float]()
    while not (folder / "s0/address").exists() and launchers[0].running:
        time.sleep(0.1)
    for index in range(1, len(hosts)):
        diloco(hosts[0], "invite", "s0", f"s{index}", *["--may-host"] * set_up.is_hosted).wait()
    while any(one.running for one in launchers.values()) and time.time() < began + PATIENCE_S:
        for index, site in enumerate(set_up.sites):
            if index not in launchers and time.time() >= began + site.late_s:
                launchers[index] = start(index)
        parent_of = parents()
        for index, launcher in launchers.items():
            for what, used in (
                ("memory", memory_below(launcher.pid, parent_of)),
                ("disk", disk_of(folder / f"s{index}")),
            ):
                key = f"{'other_sites' if index else 'first_site'} {what}"
                peaks[key] = max(peaks.get(key, 0), used)
        time.sleep(0.2)
    if launchers[0].returncode != 0:
        raise RuntimeError(launchers[0].tail())
    return {"time_s": (folder / "s0/model.safetensors").stat().st_mtime - began, "steps": interval_of(folder), **peaks}


def memory_below(pid: int, parent_of: dict[int, int]) -> int:
    own = 0
    with suppress(OSError):
        found = re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
        own = 1024 * int(found[1]) if found else 0
    return own + sum(memory_below(child, parent_of) for child, parent in parent_of.items() if parent == pid)


def disk_of(folder: Path) -> int:
    sizes = {}
    with suppress(OSError):
        for file in folder.rglob("*"):
            with suppress(OSError):
                found = file.lstat()
                sizes[found.st_ino] = 512 * found.st_blocks
    return sum(sizes.values())


def interval_of(folder: Path) -> float:
    """Returns the mean steps between two merges of a fragment, in the second half of the run's steps."""
    gaps = []
    for log in folder.glob("s0/events*.jsonl"):
        merges = [one for one in map(json.loads, log.read_text().splitlines()) if one["event"] == "merge"]
        last = max(one["clock"] for one in merges)
        for fragment in {one["fragment"] for one in merges}:
            clocks = [one["clock"] for one in merges if one["fragment"] == fragment]
            gaps += [late - early for early, late in pairwise(clocks[:-1]) if late >= last / 2]
    return statistics.fmean(gaps or [last / 2])


def misses(forecast: dict[str, Any], real: dict[str, float]) -> list[str]:
    def holds(key: str) -> bool:
        is_peak = " " in key
        return (
            real[key] <= (1 + PEAK_TOLERANCE) * forecast[key]
            if is_peak
            else abs(forecast[key] / real[key] - 1) <= TOLERANCE
        )

    return [key for key in real if not holds(key)]


def table_of(results: dict[str, Any]) -> list[list[str]]:
    rows = [["Set-up", "Time", "Steps between syncs", "Highest peak of memory", "Highest peak of disk"]]
    for name, (forecast, real) in results.items():
        peaks = (max(real[key] / forecast[key] for key in real if key.endswith(what)) for what in ("memory", "disk"))
        times, steps = (
            f"{forecast['time_s']:.0f} s, {real['time_s']:.0f} s",
            f"{forecast['steps']:.0f}, {real['steps']:.0f}",
        )
        missed = " (**missed**)" * bool(misses(forecast, real))
        rows.append([name.capitalize() + missed, times, steps, *(f"{100 * one:.0f} %" for one in peaks)])
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="SET-UP", help="words of its name; by default all run")
    parser.add_argument("--write", action="store_true")
    parser.add_argument("--keep", type=Path, help="a folder in which the runs stay")
    given, results = parser.parse_args(), {}
    for name, set_up in SET_UPS.items():
        if given.names and not any(word in name for word in given.names):
            continue
        with ExitStack() as stack:
            folder = Path(
                tempfile.mkdtemp(dir=given.keep) if given.keep else stack.enter_context(tempfile.TemporaryDirectory())
            )
            results[name] = forecast_of(set_up, folder), launch(set_up, folder, stack)
        print(json.dumps({name: results[name], "misses": misses(*results[name])}), flush=True)
    if given.write:
        recorded = json.loads(RECORD.read_text())
        recorded |= {name: {"workload": one["workload"], "real": real} for name, (one, real) in results.items()}
        RECORD.write_text(
            "{\n" + ",\n".join(f"{json.dumps(k)}: {json.dumps(v)}" for k, v in recorded.items()) + "\n}\n"
        )
        again = {name: (forecast_again(name, one["workload"]), one["real"]) for name, one in recorded.items()}
        PAGE.write_text(filled(PAGE.read_text(), {"forecasts": table_of(again)}))
    return int(any(misses(*one) for one in results.values()))


if __name__ == "__main__":
    sys.exit(main())
