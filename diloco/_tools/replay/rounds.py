"""One round, as the event log tells of it: who was in with which weight, and how late everybody else was."""

from __future__ import annotations

from itertools import chain
from typing import Any

Event = dict[str, Any]


def named(text: str) -> tuple[int | None, int]:
    """Parses "17", or "2.17" for round 17 of epoch 2, since a restarted syncer counts anew. Raises ValueError."""
    epoch, _, number = text.rpartition(".")
    if not number.isdecimal() or not (epoch.isdecimal() or "." not in text):
        raise ValueError(f"expected a round like 17, or 2.17 for the one of epoch 2, got {text!r}")
    return (int(epoch) if epoch else None), int(number)


def find(events: list[Event], name: str) -> int:
    """Returns the index of the first merge of that round. Raises ValueError if there is none."""
    epoch, number = named(name)
    merges = [i for i, event in enumerate(events) if event["event"] == "merge"]
    for i in merges:
        if events[i]["round"] == number and epoch in (None, events[i]["version"][0]):
            return i
    last = f"; the last one is {events[merges[-1]]['round']}" if merges else ""
    raise ValueError(f"the event log has no merge of round {name}{last}")


def times_of(events: list[Event]) -> list[float]:
    """Returns when each event was written, by the clock of its machine."""
    times, began = [], 0.0
    for event in events:
        began = event["time"] - event["t"] if event["event"] == "start" else began
        times.append(began + event["t"])
    return times


def as_of(events: list[Event], at: int) -> list[Event]:
    """Returns what the shards of a syncer had written, by their machines' clocks, when the event at `at` was."""
    times = times_of(events)
    return [event for i, event in enumerate(events) if (times[i], i) <= (times[at], at)]


def incarnation_around(events: list[Event], at: int) -> list[Event]:
    """Returns the events of the syncer process that wrote the event at `at`."""
    starts = [i for i, event in enumerate(events) if event["event"] == "start"]
    begin = max((i for i in starts if i <= at), default=0)
    return events[begin : min((i for i in starts if i > at), default=len(events))]


def explain(events: list[Event], at: int, cosines: list[float] | None = None) -> dict[str, Any]:
    """Explains the merge at `at`. `cosines` are those of its members, from the replay."""
    merge = events[at]
    incarnation = incarnation_around(events, at)
    fragment, closed = merge["fragment"], merge["t"] - merge["merge_s"]
    opened = closed - merge["wait_s"] - merge["quorum_s"]
    openings = [
        event["pulled"] for event in incarnation if event["event"] == "open" and event["round"] == merge["round"]
    ]
    members = [
        {
            "learner": member["learner"],
            "weight": member["weight"],
            "norm": member["norm"],
            "cosine": cosines[i] if cosines else None,
            "tokens": member["to"] - member["from"],
            "steps": member["steps"],
            "versions_behind": merge["version"][1] - 1 - member["base"][1],
            "answer_s": member["answer_s"],
        }
        for i, member in enumerate(merge["members"])
    ]
    inside = {member["learner"] for member in members}
    asked = {*merge["pulled"], *chain(*openings)} - inside
    here = {e["learner"] for e in incarnation if e["event"] == "join" and e["t"] <= closed}
    return {
        "round": merge["round"],
        "epoch": merge["version"][0],
        "fragment": fragment,
        "version": merge["version"],
        "clock": merge["clock"],
        "reason": merge["reason"],
        **{key: merge[key] for key in ("quorum_s", "wait_s", "grace_s", "merge_s", "delta_norm")},
        "members": members,
        "others": [fate(incarnation, name, fragment, opened, closed) for name in sorted(asked)]
        + [
            {"learner": name, "late_s": None, "why": "not asked: it had nothing new, or made no steps"}
            for name in sorted(here - inside - asked)
            if not gone(incarnation, name, opened)
        ],
    }


def gone(incarnation: list[Event], learner: str, when: float) -> bool:
    """Returns whether it was away at that time."""
    before = [event["event"] for event in incarnation if event.get("learner") == learner and event["t"] <= when]
    changes = [kind for kind in before if kind in ("join", "leave")]
    return not changes or changes[-1] == "leave"


def fate(incarnation: list[Event], learner: str, fragment: int, opened: float, closed: float) -> dict[str, Any]:
    """Returns what became of the answer of one that was asked and is not in."""
    for event in incarnation:
        if event.get("learner") != learner or event["t"] < opened:
            continue
        if event["event"] == "late" and event["fragment"] == fragment and event["t"] >= closed:
            late = event["t"] - closed
            return {"learner": learner, "late_s": late, "why": f"{late:.3g} s late; merged in a later round"}
        if event["event"] == "refuse" and event["fragment"] == fragment:
            return {"learner": learner, "late_s": None, "why": f"refused: {event['text']}"}
        if event["event"] == "leave":
            return {"learner": learner, "late_s": None, "why": f"left before it had answered: {event['why']}"}
    return {"learner": learner, "late_s": None, "why": "had not answered when the log ends"}


def text(told: dict[str, Any]) -> str:
    """Formats the explanation of a round for a terminal."""
    epoch, n = told["version"]
    lines = [
        f"round {told['round']}: fragment {told['fragment']}, version {epoch}.{n}, clock {told['clock']}, "
        f"closed with {told['reason']}",
        f"  quorum after {told['quorum_s']:.3g} s, then {told['wait_s']:.3g} s of a window of {told['grace_s']:.3g} s; "
        f"merged in {told['merge_s']:.3g} s",
    ]
    for one in told["members"]:
        cosine = "" if one["cosine"] is None else f", cosine {one['cosine']:.3f}"
        behind = f", from {one['versions_behind']} versions before" if one["versions_behind"] else ""
        lines.append(
            f"  {one['learner']}: weight {one['weight']:.3f}, norm {one['norm']:.3g}{cosine}; "
            f"{one['tokens']} tokens in {one['steps']} steps{behind}, here after {one['answer_s']:.3g} s"
        )
    return "\n".join([*lines, *(f"  {one['learner']}: not in, {one['why']}" for one in told["others"])])
