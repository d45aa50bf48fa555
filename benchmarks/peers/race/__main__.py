"""Races this package, torchft's DiLoCo and DDP to a fixed held-out loss, and writes docs/results/race.*.

Run it as root from the top of the checkout, after benchmarks/peers/setup.sh. Without options it runs all six heats with
the rivals' settings that the JSON file records.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch

from benchmarks.peers.compare import ROOT, TORCHFT
from benchmarks.peers.race import heat, pace, page, plot, search, simulation
from benchmarks.peers.race.inner import Inner
from benchmarks.peers.race.rules import (
    COMMUNICATION_SHARE,
    CONTESTANTS,
    LEARNERS,
    REFERENCE_STEPS,
    SEED,
    SLOWDOWNS,
    STEP_S,
    Heat,
    Record,
    Torchft,
)
from diloco._tools.report import common
from diloco.testing import missing

PROBE_STEPS = 16
DDP_MARGIN, TORCHFT_MARGIN = 1.1, 1.25  # A rival's heat has this many times the steps that it needed in simulation.


def calibrated_rate_mbit(parameters: int) -> float:
    """Measures DDP on a link of about the right rate, and scales that rate to the wanted share of communication."""
    wanted = COMMUNICATION_SHARE / (1 - COMMUNICATION_SHARE)
    ring_bits = 16 * parameters * 2 * (LEARNERS - 1) / LEARNERS
    guess = ring_bits / (wanted * STEP_S) / 1e6
    share = heat.run(Heat("ddp", "equal", guess, PROBE_STEPS))["pace"][0]["blocked_share"]
    return math.floor(100 * guess * share / (1 - share) / wanted) / 100


def new_race(found: Record) -> Record:
    """The target is computed again, because the text is that of this machine's Python."""
    lr = found["ddp"]["lr"]
    parameters = sum(parameter.numel() for parameter in Inner(0, lr).model.parameters())
    target, rate_mbit = simulation.ddp_loss(lr, REFERENCE_STEPS), calibrated_rate_mbit(parameters)
    return {"parameters": parameters, "target": target, "rate_mbit": rate_mbit, "heats": {s: {} for s in SLOWDOWNS}}


def planned(results: Record, contestant: str, scenario: str) -> Heat:
    place = (contestant, scenario, results["rate_mbit"])
    if contestant == "ours":
        return Heat(*place, 3 * REFERENCE_STEPS // 2)
    if contestant == "ddp":
        return Heat(*place, round(DDP_MARGIN * REFERENCE_STEPS), results["search"]["ddp"]["lr"])
    trial = search.best_trial(results["search"]["torchft"], scenario)
    settings = Torchft(**trial["settings"])
    return Heat(*place, round(TORCHFT_MARGIN * (trial["steps"] or trial["stopped"])), settings.lr, settings)


def save(results: Record, file: Path) -> None:
    file.write_text(json.dumps(results, separators=(",", ":")) + "\n")


def finished(heats: list[Heat]) -> Iterator[tuple[Heat, Record]]:
    """DDP mostly waits, so its two heats run side by side. A third heat beside them makes steps late on two cores."""
    yield from ((one, heat.run(one)) for one in heats if one.contestant != "ddp")
    waiting = [one for one in heats if one.contestant == "ddp"]
    with ThreadPoolExecutor(len(SLOWDOWNS)) as pool:
        yield from zip(waiting, pool.map(heat.run, waiting), strict=True)


def race(results: Record, heats: list[Heat], file: Path) -> bool:
    """Returns whether all heats kept their pace."""
    kept = True
    for one, record in finished(heats):
        if problem := next(filter(None, map(pace.missed, record["pace"])), ""):
            print(f"The result of {one.contestant} ({one.scenario}) is refused, because {problem}.", flush=True)
            print(f"Its learners measured {record['pace']}.", flush=True)
            results["heats"][one.scenario].pop(one.contestant, None)
            kept = False
        else:
            print(f"The heat of {one.contestant} ({one.scenario}) is recorded.", flush=True)
            results["heats"][one.scenario][one.contestant] = common("diloco.race.1", "make race", SEED) | record
        save(results, file)
    return kept


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.race", description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--only", nargs="+", choices=CONTESTANTS, help="repeat these contestants, and keep the others")
    mode.add_argument("--report", action="store_true", help="only write the page and the plot from the JSON file")
    mode.add_argument("--search", action="store_true", help="search the rivals' settings again before the race")
    parser.add_argument("--scenario", choices=list(SLOWDOWNS), help="with --only: repeat this scenario alone")
    default = ROOT / "docs" / "results" / "race.json"
    parser.add_argument("--json", type=Path, default=default, help="the results; the page and the plot go beside it")
    given = parser.parse_args()
    if given.scenario and not given.only:
        parser.error("--scenario needs --only.")
    if not given.search and not given.json.exists():
        parser.error(f"{given.json} does not exist. Start a new file with --search.")
    if not given.report and (reason := missing()):
        parser.error(f"The race cannot run here: {reason}.")
    if not given.report and "torchft" in (given.only or CONTESTANTS) and not (TORCHFT / "torchft_lighthouse").exists():
        parser.error("torchft is not installed. Run benchmarks/peers/setup.sh.")
    return given


def main() -> int:
    given = arguments()
    torch.set_num_threads(1)
    results = {"search": search.everything()} if given.search else json.loads(given.json.read_text())
    kept = True
    if not given.report:
        if not given.only:
            results |= new_race(results["search"])
            save(results, given.json)
        scenarios = [given.scenario] if given.scenario else SLOWDOWNS
        heats = [planned(results, name, scenario) for name in given.only or CONTESTANTS for scenario in scenarios]
        kept = race(results, heats, given.json)
    picture, text = given.json.with_suffix(".png"), given.json.with_suffix(".md")
    plot.draw(results).savefig(picture, dpi=130)
    text.write_text(page.write(results, picture.name))
    print(f"The results are in {text}.")
    return 0 if kept else 1


if __name__ == "__main__":
    sys.exit(main())
