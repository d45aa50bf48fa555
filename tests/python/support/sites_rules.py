"""What must hold in every scenario of sites_world.py. A rule reads the Evidence, and describes each violation.

A new rule goes into RULES, and needs a forgery in test_real_scenarios.py that shows it failing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

FIRST = "first"
TWO_SYNCS = 32  # steps
Steps = dict[int, int]  # the outer steps of each fragment


@dataclass
class Ending:
    """How one launch ended. Models are given by their checksums, or as "" if there is none."""

    site: str
    status: int
    expected: set[int]  # It is empty if nothing should have ended the launch.
    trained: bool  # whether its learners were seen to be merged
    result: dict[str, Any] | None  # its result.json
    model: str
    model_is_new: bool
    strays: list[str]  # the commands of processes that it left behind
    # The rest is known only at the first site.
    published: Steps = field(default_factory=dict)
    stored: Steps = field(default_factory=dict)
    stored_model: str = ""


@dataclass
class Evidence:
    endings: list[Ending] = field(default_factory=list)
    joint_endings: list[dict[str, Ending]] = field(default_factory=list)  # by site, with FIRST for the first
    notes: list[dict[str, Any]] = field(default_factory=list)  # of the scripts, and "renewed" if they may start anew
    beginnings: list[tuple[int, int, int]] = field(default_factory=list)  # fragment, its steps, and the least expected
    after_false_start: list[str] = field(default_factory=list)  # files of a run
    batches: list[dict[str, Any]] = field(default_factory=list)  # of all ranks, noted before their steps
    read: list[int] = field(default_factory=list)  # the spans of samples that the stored run counts as read
    parts: list[set[int]] = field(default_factory=list)  # the numbers of the batches in each part of the final model
    # These ranges are of batch numbers. Each ends when all sites train again.
    recoveries: list[range] = field(default_factory=list)  # from the end of the faults
    outages: list[range] = field(default_factory=list)  # from the loss of a link or of the syncer
    shard_outages: list[range] = field(default_factory=list)
    spent: list[tuple[int, int, list[set[int]]]] = field(default_factory=list)  # budget, the run's count, and parts
    forgotten_before: int = 0  # the batch at which the first site has last lost its state
    inherited_steps: int = 0  # outer steps from before a take-over
    hosted_acts: int = 0  # that began with a shard at another site
    waited_in_vain: str = ""
    audit: dict[str, Any] | None = None
    went_back: bool = False


def newest_weights_reach_a_disk(seen: Evidence) -> Iterator[str]:
    for end in seen.endings:
        if end.status >= 0 and any(end.stored.get(fragment, 0) < steps for fragment, steps in end.published.items()):
            yield f"the syncer had published {end.published}, and its launch ended with {end.stored} on a disk"


def success_means_a_current_model(seen: Evidence) -> Iterator[str]:
    for end in (end for end in seen.endings if end.trained and end.status >= 0):
        if not end.result or end.result["status"] != end.status or (end.status == 1) != bool(end.result["codes"]):
            yield f"{end.site} ended with status {end.status}, and its result.json has {end.result}"
        if end.status != 1 and not (end.model_is_new and end.stored_model in ("", end.model)):
            yield f"{end.site} ended with status {end.status}, and without the current model"
    for ends in seen.joint_endings:
        # The copy of a site that could not fetch the model may happen to equal it, which the first site cannot know.
        unfetched = {end.site for end in ends.values() if "model-not-fetched" in (end.result or {}).get("codes", ())}
        lacking = sorted(unfetched | {end.site for end in ends.values() if end.model != ends[FIRST].model})
        if lacking != (named := sorted((ends[FIRST].result or {}).get("sites_without_model", []))):
            yield f"the sites {lacking} lack the model, and the first site names {named}"
        yield from (f"{site} lacks the model, and ended with status 0" for site in lacking if not ends[site].status)


def finished_learners_are_left_alone(seen: Evidence) -> Iterator[str]:
    finished, working = set(), {}
    for note in seen.notes:
        if note["event"] == "renewed":
            finished.clear()
        elif note["event"] == "finished":
            finished.add(note["learner"])
            working[note["pid"]] = note["learner"]
        elif note["event"] in ("done", "fails"):
            working.pop(note["pid"], None)
        elif note["event"] == "trains" and note["learner"] in finished:
            yield f"{note['learner']} had finished, and trains again"
    yield from (f"the work of {learner} after its training was cut short" for learner in working.values())


def launches_train_again_or_end_as_told(seen: Evidence) -> Iterator[str]:
    if seen.waited_in_vain:
        yield f"the test waited in vain for {seen.waited_in_vain}"
    for end in seen.endings:
        if end.status not in end.expected:
            yield f"{end.site} ended with status {end.status} and {end.result}, expected {end.expected or 'no end'}"
        if end.status >= 0 and end.strays:
            yield f"{end.site} left these processes behind: {end.strays}"


def the_same_command_continues(seen: Evidence) -> Iterator[str]:
    for fragment, steps, least in seen.beginnings:
        if steps < least:
            yield f"fragment {fragment} had {least} outer steps, and continued from {steps}"
    if seen.after_false_start:
        yield f"a start that never trained left {seen.after_false_start}"


def _by_process(seen: Evidence) -> dict[str, list[dict[str, Any]]]:
    found = defaultdict(list)
    for row in seen.batches:
        found[f"{row['learner']} (pid {row['pid']})"].append(row)
    return found


def _repeated_in(part: set[int], seen: Evidence) -> set[int]:
    """Returns the batches whose samples the part has once more from a later batch."""
    rows = [row for row in seen.batches if row["number"] in part]
    last = {sample: row["number"] for row in rows for sample in row["samples"]}
    return {row["number"] for row in rows if any(last[sample] != row["number"] for sample in row["samples"])}


def every_sample_is_in_the_weights(seen: Evidence) -> Iterator[str]:
    """It judges those that count as read. The scenario has waited until the run had read the others again."""
    read = {sample for span in zip(seen.read[::2], seen.read[1::2], strict=True) for sample in range(*span)}
    for index, part in enumerate(seen.parts):
        if lacking := read.difference(*(row["samples"] for row in seen.batches if row["number"] in part)):
            yield f"part {index} lacks {len(lacking)} samples that count as read, such as {sorted(lacking)[:9]}"


def a_fault_repeats_at_most_two_syncs(seen: Evidence) -> Iterator[str]:
    """The faults of a process are its outages and its end. If it ends while one shard is away, all its steps since are
    in the other shard only, and must come again."""
    for index, part in enumerate(seen.parts):
        repeated, everywhere = _repeated_in(part, seen), set.intersection(*seen.parts)
        for name, rows in _by_process(seen).items():
            own = {row["number"] for row in rows}
            unshared = {one for outage in seen.shard_outages if max(own) in outage for one in outage} - everywhere
            faults = 1 + sum(not own.isdisjoint(outage) for outage in seen.outages)
            if len(twice := (own & repeated) - unshared) > faults * TWO_SYNCS:
                yield f"part {index} has {len(twice)} steps of {name} twice, after {faults} faults"


def the_budget_is_met_in_merged_tokens(seen: Evidence) -> Iterator[str]:
    """A first site that loses its state forgets what it had written off."""
    for budget, counted, parts in seen.spent:
        for index, part in enumerate(parts):
            rows = (row for row in seen.batches if row["number"] in part or row["number"] < seen.forgotten_before)
            merged = sum(row["tokens"] for row in rows)
            if not budget <= counted <= merged:
                yield f"the run counts {counted} tokens of its budget of {budget}, and part {index} has {merged}"


def the_schedule_does_not_go_back(seen: Evidence) -> Iterator[str]:
    """A new process begins behind all work that the run had merged for good when it last recovered."""
    lasting = set.intersection(*(part - _repeated_in(part, seen) for part in seen.parts or [set()]))
    islands = {row["learner"] for row in seen.batches if row["rank"]}
    # An island counts the tokens of a step with its next one, so a kill leaves its last merged step uncounted.
    of_islands = (row for row in seen.batches if row["learner"] in islands and row["number"] in lasting)
    lasting -= set({row["pid"]: row["number"] for row in of_islands}.values())
    for name, rows in _by_process(seen).items():
        if any(after["scheduled"] < before["scheduled"] for before, after in pairwise(rows)):
            yield f"the schedule of {name} has gone back"
        settled = max((one.start for one in seen.recoveries if one.stop <= rows[0]["number"]), default=0)
        least = sum(row["tokens"] for row in seen.batches if row["number"] < settled and row["number"] in lasting)
        if rows[0]["scheduled"] < least:
            yield f"{name} began its schedule at {rows[0]['scheduled']} tokens, when the weights had {least}"


def the_audit_is_exact(seen: Evidence) -> Iterator[str]:
    if not seen.audit:
        return
    yield from seen.audit["errors"]
    steps = sum(seen.joint_endings[-1][FIRST].stored.values()) - seen.inherited_steps
    lacks_lines = seen.hosted_acts and seen.audit["notes"]  # that a lost host has taken with it
    if seen.audit["rounds"] > steps or (seen.audit["rounds"] < steps and not lacks_lines):
        yield f"the audit counts {seen.audit['rounds']} merges, and the weights have {steps}"
    if seen.went_back != ("abandoned" in seen.audit["ledger"]["discarded"]):
        yield f"the run {'went' if seen.went_back else 'never went'} back, and the audit has {seen.audit['ledger']}"


def all_sites_end_with_one_model(seen: Evidence) -> Iterator[str]:
    if seen.audit:  # The scenario is over.
        models = {site: end.model for site, end in seen.joint_endings[-1].items()}
        if set(models.values()) != {seen.joint_endings[-1][FIRST].stored_model}:
            yield f"expected the stored weights at every site, got the models {models}"


RULES = (
    newest_weights_reach_a_disk,
    success_means_a_current_model,
    finished_learners_are_left_alone,
    launches_train_again_or_end_as_told,
    the_same_command_continues,
    every_sample_is_in_the_weights,
    a_fault_repeats_at_most_two_syncs,
    the_budget_is_met_in_merged_tokens,
    the_schedule_does_not_go_back,
    the_audit_is_exact,
    all_sites_end_with_one_model,
)


def violations(seen: Evidence) -> list[str]:
    return [f"{rule.__name__}: {text}" for rule in RULES for text in rule(seen)]
