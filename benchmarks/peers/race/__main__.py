"""Races this package, torchft's DiLoCo, DiLoCo by hand and DDP to a fixed loss, and updates docs/results/speed.md.

Run it as root from the top of the checkout, after benchmarks/peers/setup.sh. Without options it discards the recorded
heats and runs all of them, with the rivals' settings that the JSON file records. Each heat is saved when it ends.
"""

from __future__ import annotations

import argparse
import json
import math
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, replace
from pathlib import Path

import torch

from benchmarks import pages
from benchmarks.peers.race import heat, pace, plot, search, simulation, tables
from benchmarks.peers.race.inner import Inner
from benchmarks.peers.race.rules import (
    COMMUNICATION_SHARE,
    CONTESTANTS,
    DECAYS,
    ENTRIES,
    KILL_STEP,
    LEARNERS,
    MOST_STEPS,
    REFERENCE_STEPS,
    SCENARIOS,
    SEEDS,
    SLOW_MODEL_STEPS,
    STEP_S,
    TORCHFT,
    Heat,
    Record,
    Torchft,
)
from benchmarks.peers.race.standings import TARGETS, by_seed, target_of
from diloco._lab.testing import ProcessError, missing
from diloco._tools.report import common

RECORDED = pages.RESULTS / "race.json"
PROBE_STEPS = 16
SIDE_BY_SIDE = 3
DDP_SAVE_EVERY = 8  # It divides REFERENCE_STEPS, so DDP is evaluated at the step that sets the target.


def calibrated_rate_mbit(parameters: int) -> float:
    """Measures DDP on a link of about the right rate, and scales that rate to the wanted share of communication."""
    wanted = COMMUNICATION_SHARE / (1 - COMMUNICATION_SHARE)
    ring_bits = 16 * parameters * 2 * (LEARNERS - 1) / LEARNERS
    guess = ring_bits / (wanted * STEP_S) / 1e6
    share = heat.run(Heat("ddp", "equal", guess, PROBE_STEPS))["pace"][0]["blocked_share"]
    return math.floor(100 * guess * share / (1 - share) / wanted) / 100


def model_size() -> int:
    return sum(parameter.numel() for parameter in Inner(0, 0.0).model.parameters())


def targets_of(found: Record, seed: int) -> Record:
    targets = {"target": simulation.ddp_loss(found["ddp"]["lr"], REFERENCE_STEPS, seed=seed)}
    for scenario in DECAYS.keys() & found.keys():  # The files of earlier releases lack those searches.
        lr = search.lowest(found[scenario]["ddp"])["lr"]
        targets[TARGETS[scenario]] = simulation.ddp_loss(lr, REFERENCE_STEPS, True, seed, DECAYS[scenario])
    return targets


def new_race(found: Record) -> Record:
    """The targets are computed again, because the text is that of this machine's Python."""
    parameters = model_size()
    first, *others = (targets_of(found, seed) | {"heats": {}} for seed in SEEDS)
    other_seeds = dict(zip(map(str, SEEDS[1:]), others, strict=True))
    return {
        "parameters": parameters,
        "rate_mbit": calibrated_rate_mbit(parameters),
        **first,
        "other_seeds": other_seeds,
    }


def planned(results: Record, contestant: str, scenario: str, seed: int) -> Heat:
    kill_step = KILL_STEP if scenario == "kill" else None
    lr = results["search"]["ddp"]["lr"]
    slow_mbit = round(16 * results["parameters"] / (SLOW_MODEL_STEPS * STEP_S) / 1e6, 3)
    rate_mbit = slow_mbit if scenario == "slow" else results["rate_mbit"]
    one = Heat(contestant, scenario, rate_mbit, MOST_STEPS, lr, seed=seed, kill_step=kill_step)
    if one.decays:
        return with_decay(one, results["search"][scenario])
    if contestant == "ours":
        return one
    if contestant == "ddp":
        return replace(one, save_every=DDP_SAVE_EVERY)
    trials = search.trials_for(contestant, results["search"]["torchft"])
    settings = Torchft(**search.best_trial(trials, SCENARIOS[scenario])["settings"])
    save_every = settings.sync_every if contestant == "by_hand" else one.save_every
    return replace(one, lr=settings.lr, torchft=settings, save_every=save_every)


def with_decay(one: Heat, found: Record) -> Heat:
    """Its steps are the length that is tried first."""
    usual = REFERENCE_STEPS if one.contestant == "ours" else search.DECAYED_TRIAL_STEPS[one.scenario]
    one = replace(one, steps=(MOST_STEPS if one.scenario == "slow" else usual) // one.length_steps * one.length_steps)
    if one.contestant == "ours":
        return replace(one, lr=search.lowest(found["ddp"])["lr"])
    settings = Torchft(**search.lowest(found["torchft"])["settings"])
    return replace(one, lr=settings.lr, torchft=settings)


def records_beside(results: Record, one: Heat) -> Record:
    """The records of this heat's seed and scenario, by contestant."""
    return by_seed(results)[one.seed]["heats"].setdefault(one.scenario, {})


def is_recorded(results: Record, one: Heat) -> bool:
    return records_beside(results, one).get(one.contestant, {}).get("heat") == asdict(one)


def page_of(file: Path) -> Path:
    """The manual shows the recorded race. Any other file of results gets a page of its tables beside it."""
    return pages.SPEED_PAGE if file.resolve() == RECORDED else file.with_suffix(".md")


def save(results: Record, file: Path) -> None:
    """Also writes the page and the plot, so that they agree with the file after an interrupted race."""
    part, picture = file.with_suffix(".part"), file.with_suffix(".png")
    part.write_text(json.dumps(results, separators=(",", ":")) + "\n")
    part.replace(file)
    page, new = page_of(file), tables.of(results)
    text = page.read_text() if page == pages.SPEED_PAGE else "\n".join(f"<!-- {name} -->\n\n" for name in new)
    page.write_text(pages.filled(text, new))
    plot.draw(results).savefig(picture, dpi=130)


def attempt(one: Heat, target: float) -> Record | None:
    """The heat's record, or None if it failed or missed its pace."""
    name = f"The heat of {one.contestant} ({one.scenario}, seed {one.seed})"
    run = heat.run_lengths if one.decays else heat.run
    try:
        record = common("diloco.race.2", "make race", one.seed) | run(one, target)
    except ProcessError as error:
        print(f"{name} failed: {error}", *getattr(error, "__notes__", ()), sep="\n", flush=True)
        return None
    if problem := next(filter(None, map(pace.missed, record["pace"])), ""):
        print(f"{name} is refused, because {problem}. Its learners measured {record['pace']}.", flush=True)
        return None
    print(f"{name} is recorded.", flush=True)
    return record


def finished(heats: list[Heat], targets: dict[Heat, float], side_by_side: int) -> Iterator[tuple[Heat, Record | None]]:
    """Only DDP waits so much that its heats can share two cores. They start in groups, since a start is much work."""
    yield from ((one, attempt(one, targets[one])) for one in heats if one.contestant != "ddp")
    waiting = [one for one in heats if one.contestant == "ddp"]
    for first in range(0, len(waiting), side_by_side):
        with ThreadPoolExecutor(side_by_side) as pool:
            group = {pool.submit(attempt, one, targets[one]): one for one in waiting[first : first + side_by_side]}
            yield from ((group[done], done.result()) for done in as_completed(group))


def race(results: Record, heats: list[Heat], file: Path, side_by_side: int = SIDE_BY_SIDE) -> bool:
    """Replaces the records of these heats, and returns whether all of them could be recorded."""
    for one in heats:
        records_beside(results, one).pop(one.contestant, None)
    save(results, file)
    targets = {one: target_of(by_seed(results)[one.seed], one.scenario) for one in heats}
    for one, record in finished(heats, targets, side_by_side):
        if record:
            records_beside(results, one)[one.contestant] = record
            save(results, file)
    return all(is_recorded(results, one) for one in heats)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers.race", description=__doc__)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--only", nargs="+", choices=CONTESTANTS, help="repeat these contestants, and keep the others")
    mode.add_argument("--report", action="store_true", help="only write the page and the plot from the JSON file")
    mode.add_argument("--search", action="store_true", help="search the rivals' settings again before the race")
    parser.add_argument("--resume", action="store_true", help="run only the heats that are not recorded yet")
    parser.add_argument("--scenario", choices=list(SCENARIOS), help="with --only or --resume: this scenario alone")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, help="run only the heats of these seeds")
    parser.add_argument("--side-by-side", type=int, default=SIDE_BY_SIDE, metavar="N", help="heats of DDP at a time")
    parser.add_argument("--json", type=Path, default=RECORDED, help="the results; the tables and the plot go beside it")
    given = parser.parse_args()
    if given.scenario and not (given.only or given.resume):
        parser.error("--scenario needs --only or --resume.")
    if given.resume and given.search:
        parser.error("--search starts a new race, so it cannot go with --resume.")
    if given.side_by_side < 1:
        parser.error(f"--side-by-side must be at least 1, not {given.side_by_side}.")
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
    if not given.report and (size := results.get("parameters")) not in (None, model_size()):
        sys.exit(
            f"Expected a race of {model_size()} parameters, and {given.json} has {size}. Start anew with --search."
        )
    if not (given.report or given.only or given.resume):
        results |= new_race(results["search"])
    if unknown := set(given.seeds or ()) - set(by_seed(results)):
        sys.exit(f"{given.json} has no target for seed {min(unknown)}. Start a new race.")
    heats = [
        planned(results, name, scenario, seed)
        for seed in given.seeds or by_seed(results)
        for name in given.only or CONTESTANTS
        for scenario in ([given.scenario] if given.scenario else SCENARIOS)
        if name in ENTRIES[scenario] and (scenario not in DECAYS or scenario in results["search"])
    ]
    if given.resume:
        heats = [one for one in heats if not is_recorded(results, one)]
    kept = race(results, [] if given.report else heats, given.json, given.side_by_side)
    print(f"The results are in {page_of(given.json)}." + ("" if kept else " Add the rest with --resume."))
    return 0 if kept else 1


if __name__ == "__main__":
    signal.signal(
        signal.SIGINT, signal.SIG_DFL
    )  # Ctrl-C does not wait for DDP's threads, whose processes die with them.
    sys.exit(main())
