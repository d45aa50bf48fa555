"""What must hold in every life of sites_world.py. A rule reads the Evidence, and gives a sentence for each violation.

A new rule goes into RULES, and needs a forgery in test_real_lives.py that shows it failing.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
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
    joint_endings: list[dict[str, Ending]] = field(default_factory=list)  # by site, when the whole run ended
    notes: list[dict[str, Any]] = field(default_factory=list)  # of the scripts, and "renewed" if they may start anew
    beginnings: list[tuple[int, int, int]] = field(default_factory=list)  # fragment, its steps, and the least expected
    after_false_start: list[str] = field(default_factory=list)  # files of a run
    batches: list[dict[str, Any]] = field(default_factory=list)  # of all ranks, noted before their steps
    read: list[int] = field(default_factory=list)  # the spans of samples that the stored run counts as read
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
        lacking = sorted(site for site, end in ends.items() if end.model != ends[FIRST].model)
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


def every_sample_once(seen: Evidence) -> Iterator[str]:
    """Steps that no merge has followed are lost with their process, and so are those of an abandoned timeline."""
    merges, merged_to, first, repeated = {}, {}, {}, {}
    for row in (row for row in seen.batches if row["merges"] is not None):
        if row["merges"] > merges.get((row["life"], row["step"] - 1), row["merges"]):
            merged_to[row["life"]] = row["step"]
        merges[row["life"], row["step"]] = row["merges"]
    for row in (row for row in seen.batches if row["step"] < merged_to.get(row["life"], 0)):
        for sample in row["samples"]:
            if (earlier := first.setdefault((row["timeline"], sample), row)) is not row:
                repeated.setdefault(earlier["life"], set()).add(earlier["step"])
    yield from (
        f"{len(steps)} steps of {life} were repeated" for life, steps in repeated.items() if len(steps) > TWO_SYNCS
    )
    read = {sample for span in zip(seen.read[::2], seen.read[1::2], strict=True) for sample in range(*span)}
    if skipped := read.difference(*(row["samples"] for row in seen.batches)):
        yield f"the run counts {len(skipped)} samples as read that nobody has trained on"


def the_audit_is_exact(seen: Evidence) -> Iterator[str]:
    if not seen.audit:
        return
    yield from seen.audit["errors"]
    if seen.audit["rounds"] != (steps := sum(seen.joint_endings[-1][FIRST].stored.values())):
        yield f"the audit counts {seen.audit['rounds']} merges, and the weights have {steps}"
    if seen.went_back != ("abandoned" in seen.audit["ledger"]["discarded"]):
        yield f"the run {'went' if seen.went_back else 'never went'} back, and the audit has {seen.audit['ledger']}"


def all_sites_end_with_one_model(seen: Evidence) -> Iterator[str]:
    if seen.audit:  # The life is over.
        models = {site: end.model for site, end in seen.joint_endings[-1].items()}
        if set(models.values()) != {seen.joint_endings[-1][FIRST].stored_model}:
            yield f"expected the stored weights at every site, got the models {models}"


RULES = (
    newest_weights_reach_a_disk,
    success_means_a_current_model,
    finished_learners_are_left_alone,
    launches_train_again_or_end_as_told,
    the_same_command_continues,
    every_sample_once,
    the_audit_is_exact,
    all_sites_end_with_one_model,
)


def violations(seen: Evidence) -> list[str]:
    return [f"{rule.__name__}: {text}" for rule in RULES for text in rule(seen)]
