"""The race's tables, made from the JSON file alone."""

from __future__ import annotations

from benchmarks.pages import Table
from benchmarks.peers.race import search, standings
from benchmarks.peers.race.rules import CONTESTANTS, DECAYS, ENTRIES, SCENARIOS, SLOWDOWNS, Record
from benchmarks.peers.race.standings import NAMES, TITLES, spread


def recorded(results: Record) -> list[tuple[str, str, list[Record]]]:
    """Each scenario and contestant that has heats, with those of all seeds."""
    cells = ((s, name, standings.heats(results, s, name)) for s in SCENARIOS for name in CONTESTANTS)
    return [(scenario, name, list(heats.values())) for scenario, name, heats in cells if heats]


def times(results: Record) -> Table:
    rows = [
        [
            TITLES[scenario],
            NAMES[name],
            spread([standings.seconds(one) or f"not within {one['curve'][-1][0]:.0f} s" for one in heats], 1, " s"),
            "" if name == "ours" else standings.ratio(results, scenario, name),
            spread([standings.steps(one) or "-" for one in heats], 0),
            f"{100 * max(one['pace'][0]['blocked_share'] for one in heats):.0f} %",
            f"{max(one['traffic']['sent'] / one['pace'][0]['steps'] for one in heats) / 1e3:.0f} kB",
            len(heats),
        ]
        for scenario, name, heats in recorded(results)
    ]
    rows += [
        [TITLES[scenario], NAMES[name], "not run", "", "", "", "", 0]
        for scenario, names in ENTRIES.items()
        for name in names
        if not standings.heats(results, scenario, name)
    ]
    heading = ["Scenario", "Contestant", "Time to the target", "Over diloco's time", "Steps", "Blocked"]
    return [[*heading, "Sent per step", "Seeds"], *rows]


def kills(results: Record) -> Table:
    rows = [
        [
            NAMES[name],
            heats[0]["kill"]["restarted"],
            *(spread([one["kill"][key] for one in heats], 2, " s") for key in ("longest_step_s", "merged_after_s")),
        ]
        for scenario, name, heats in recorded(results)
        if scenario == "kill"
    ]
    heading = ["Contestant", "Learners restarted", "Longest step of learner 0"]
    return [[*heading, "From the kill to the victim's next merge"], *rows]


def rivals(found: Record) -> Table:
    keys = ("lr", "outer_lr", "momentum", "sync_every", "fragments", "delay", "alpha")
    rows = []
    for name in ("by_hand", "torchft"):
        trials = search.trials_for(name, found["torchft"])
        rows += [(name, scenario, search.best_trial(trials, scenario), trials) for scenario in SLOWDOWNS]
    for scenario in (one for one in DECAYS if one in found):
        trials = found[scenario]["torchft"]
        rows.append(("torchft", scenario, search.lowest(trials), trials))
    heading = ["Inner learning rate", "Outer learning rate", "Momentum", "`sync_every`", "Fragments", "Delay", "Alpha"]
    return [
        ["Contestant", "Scenario", *heading, "Trials"],
        *(
            [NAMES[name], TITLES[scenario], *(best["settings"][key] for key in keys), len(trials)]
            for name, scenario, best, trials in rows
        ),
    ]


def of(results: Record) -> dict[str, Table]:
    """Returns the tables by the names of their comments in the page."""
    return {"race": times(results), "race_kill": kills(results), "race_rivals": rivals(results["search"])}
