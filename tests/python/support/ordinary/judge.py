"""Compares the facts of a script's launched run with those of the script alone."""

import math
from collections import Counter

import torch
from safetensors.torch import load_file

from ordinary.probe import Net, evaluate

NEAR = 48  # So many iterations may be under way at three learners, or pass until they hear of a decision.


def differences(script, alone, sites):
    """Yields a sentence for each way in which the run has meant something else."""
    ours, theirs = sites[0].facts("batches"), alone.facts("batches")
    first = min(number for step in ours for number, _ in step["batches"])
    for step in theirs:
        step["batches"] = [[first + number, rows] for number, rows in step["batches"]]
    stops_early = script.traits["early stop"] or "199" in script.traits.get("leaving", "")
    yield from of_samples(script.traits, *(dict_of(steps) for steps in (ours, theirs)), stops_early)
    yield from of_steps(script.traits, ours, theirs)
    yield from of_metrics(alone, sites, stops_early)
    for site in sites:
        yield from of_files(alone, site, sites[0], stops_early)


def dict_of(steps):
    """Returns the batches that have reached a step under each number."""
    found = {}
    for number, rows in (batch for step in steps for batch in step["batches"]):
        found.setdefault(number, []).append(rows)
    return found


def of_samples(traits, ours, theirs, stops_early):
    last = max(theirs)
    missing = {number for number in theirs.keys() - ours.keys() if not stops_early or number < last - 2 * NEAR}
    if len(missing) > 2 * (traits["accumulation"] - 1):  # Each learner may end within a step.
        yield f"the iterations {sorted(missing)} were not made"
    if max(ours) > last + 2 * NEAR * stops_early:
        yield f"it has made iteration {max(ours)}, and alone the last is {last}"
    if (repeated := sum(map(len, ours.values())) - len(ours)) > NEAR:  # The killed learner's work is made again.
        yield f"{repeated} iterations were made twice"
    if traits["loop"] in ("indexed", "seeded") or (traits.get("loader") == "in order" and traits["loop"] != "cycle"):
        if other := [number for number in ours.keys() & theirs.keys() if ours[number][-1] != theirs[number][0]]:
            yield f"the iterations {other} have other samples"
    elif "loader" in traits and not stops_early:
        launched, plain = (Counter(row for one in run.values() for row in one[-1]) for run in (ours, theirs))
        # The samples of batches(steps=) are leased apart from its numbers, so its last few batches may be others.
        tolerated = 16 * (len(missing) + NEAR * (traits["loop"] == "cycle"))
        if (lacking := (plain - launched).total()) > tolerated:
            yield f"{lacking} samples were not trained on"
    elif len({tuple(one[-1]) for one in ours.values()}) < len(ours) and "loader" not in traits:
        yield "two iterations have drawn the same batch"


def of_steps(traits, ours, theirs):
    rates, size = {number: step["rate"] for step in theirs for number, _ in step["batches"]}, len(theirs[1]["batches"])
    if traits["schedule"] == "decay in evaluation":  # That may come before the first step of a script that accumulates.
        rates[-1] = theirs[0]["given"]
    front, made, highest, inexact, apart = 0, Counter(), Counter(), 0, 0
    for step in ours:
        numbers = [number for number, _ in step["batches"]] or [front]
        front, number = max(front, *numbers), numbers[-1]
        made[step["pid"]] += 1
        highest[step["pid"]] = max(highest[step["pid"]], number)
        apart += numbers != list(range(number - size + 1, number + 1))
        if number not in rates or math.isclose(step["rate"], rates[number], rel_tol=1e-4):
            continue
        inexact += number == highest[step["pid"]]  # Work that is made up for must have a later rate than alone.
        near = [rates[at] for at in range(min(number, front) - NEAR, front + NEAR) if at in rates]
        if not 0.98 * min(near) <= step["rate"] <= 1.02 * max(near) and front + NEAR in rates:
            yield f"step {made[step['pid']]} of {step['who']}, number {number}, had {step['rate']} for {rates[number]}"
    if inexact > 0.3 * len(ours):
        yield f"{inexact} of {len(ours)} steps have the learning rate of another"
    if apart > 4 * len(made) * (size > 1):  # A process finds the size of a step during its first ones.
        yield f"{apart} of {len(ours)} steps have other iterations than alone"


def of_metrics(alone, sites, stops_early):
    facts = sites[0].facts
    if wrong := [one["mean"] for one in facts("mean") if not math.isclose(one["mean"], 1, rel_tol=0.01)]:
        yield f"the means {wrong} are not 1"
    if sorted(one["who"].rpartition(".")[0] for one in facts("ended")) != ["", "lyon"]:
        yield f"the code after the loop ran in {[one['who'] for one in facts('ended')]}"
    for key in ("at_step", "at_last"):
        ours, theirs = ({one[key] for one in run(key)} for run in (facts, alone.facts))
        if ours != theirs and not stops_early:
            yield f"{key} was {sorted(ours)}, and alone {sorted(theirs)}"


def loss_in(file):
    (model := Net()).load_state_dict(load_file(file) if file.suffix == ".safetensors" else torch.load(file))
    return evaluate(model)


def of_files(alone, site, first_site, stops_early):
    ours, theirs = ({file.name for file in one.folder.glob("*.pt")} for one in (site, alone))
    if ours != theirs:
        yield f"{site.folder.name} has the files {sorted(ours)}, and alone {sorted(theirs)}"
    if "ema.pt" in ours & theirs:  # Its loss would also judge the first steps, in which learners are slower.
        updates, plain = (math.log(torch.load(one.folder / "ema.pt")["memory"].item(), 0.97) for one in (site, alone))
        if not 0.85 * plain - NEAR * stops_early <= updates <= 1.5 * plain + NEAR * stops_early:
            yield f"{site.folder.name}/ema.pt has decayed by {updates} updates, and alone by {plain}"
    for name in sorted(ours & theirs - {"last.pt", "ema.pt"}):
        loss, plain = loss_in(site.folder / name), loss_in(alone.folder / name)
        if loss > 1.25 * plain:
            yield f"{site.folder.name}/{name} has a loss of {loss}, and alone of {plain}"
    final, exported = loss_in(site.folder / "final.pt"), loss_in(first_site.out / "model.safetensors")
    if final != exported and not (stops_early and site is not first_site):
        yield f"{site.folder.name}/final.pt has a loss of {final}, and the run's model of {exported}"
    seen = [one["val_loss"] for one in site.facts("val_loss") if ("lyon" in one["who"]) == (site is not first_site)]
    if "best.pt" in ours and not math.isclose(best := loss_in(site.folder / "best.pt"), min(seen), rel_tol=1e-5):
        yield f"{site.folder.name}/best.pt has a loss of {best}, and the lowest was {min(seen)}"
