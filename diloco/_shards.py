"""The shards of a syncer behind one list of addresses: asks them all, and makes one status of their answers."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from diloco._interruptible import result_of, started
from diloco._light import light

Status = dict[str, Any]
_STATES = ("live", "stalled", "gone")


class Answer(NamedTuple):
    address: str
    status: Status  # empty if the shard has not answered
    error: str


def addresses(syncer: str) -> list[str]:
    """As "host:port", by shard. ValueError for one that is malformed or named twice."""
    return [one.removeprefix("tcp://") for one in light.parse_endpoints(syncer)]


def ask(syncer: str, timeout_s: float, keys: tuple[str, str], *, need_all: bool) -> list[Answer]:
    """ValueError if the list is not that of one run. ConnectionError if no shard answers, or with `need_all` if one
    does not."""
    calls = {one: started(partial(light.query_status, one, timeout_s, keys)) for one in addresses(syncer)}
    answers = [_answer(address, call) for address, call in calls.items()]
    check(answers)
    silent = [(index, answer.error) for index, answer in enumerate(answers) if answer.error]
    if len(silent) == len(answers) or (silent and need_all):
        index, error = silent[0]
        raise ConnectionError(f"shard {index}: {error}" if len(answers) > 1 else error)
    return answers


def _answer(address: str, call: Future[str]) -> Answer:
    try:
        return Answer(address, json.loads(result_of(call)), "")
    except ConnectionError as error:
        return Answer(address, {}, str(error))


def check(answers: Sequence[Answer]) -> None:
    """ValueError that names the first shard which is out of place or of another run."""
    here = [(index, answer) for index, answer in enumerate(answers) if answer.status]
    for index, (address, status, _) in here:
        own, count = status["shard"]
        if (own, count) != (index, len(answers)):
            raise ValueError(
                f"{address} is shard {own} of {count}, and stands for shard {index} of {len(answers)} in this list; "
                f"expected the addresses of all {count} shards in order, separated by commas"
            )
    for index, answer in here[1:]:
        if why := _why_foreign(here[0][1].status, answer.status):
            raise ValueError(
                f"shard {here[0][0]} at {here[0][1].address} and shard {index} at {answer.address} belong to different "
                f"runs: {why}. Correct the list, or give all shards the same settings"
            )


def _why_foreign(one: Status, other: Status) -> str:
    live = {setting.name for setting in light.settings_table() if setting.live}
    for name, value in one["settings"].items():
        if name not in live and other["settings"][name] != value:
            return f"{name} is '{value}' and '{other['settings'][name]}'"
    # Learners join all shards at once, so two shards of one run that both have some have one in common.
    ours, theirs = ({row["incarnation"] for row in status["learners"] if row["step"] > 0} for status in (one, other))
    names = {row["id"] for row in one["learners"]} & {row["id"] for row in other["learners"]}
    training = all(any(row["state"] == "live" for row in status["learners"]) for status in (one, other))
    return "they have no learner in common" if ours and theirs and not ours & theirs and (training or not names) else ""


def joined(answers: Sequence[Answer]) -> Status:
    """Counts are summed, times are those of the slowest shard, and `shards` lists every one."""
    if len(answers) == 1:
        return answers[0].status
    each = [answer.status for answer in answers if answer.status]
    out = dict(each[0])
    del out["shard"]
    for rule, keys in (
        (sum, ("rounds_merged", "completeness", "refused", "downlink", "memory", "bytes", "frames", "cut", "ledger")),
        (max, ("epoch", "run_tokens", "trained", "paused", "sent_away", "stale", "timings", "effective", "time")),
        (min, ("uptime_s", "ended")),
    ):
        out |= {key: _combined(rule, [status[key] for status in each]) for key in keys}
    for key in ("storage", "capture", "merge_device"):
        if kept := [status[key] for status in each if status.get(key)]:
            out[key] = _combined(_sum_or_worst, kept)
    out["fitted"] = _combined(lambda values: " or ".join(sorted(set(values))), [status["fitted"] for status in each])
    out["snapshot"] = {
        "began_from": min(status["snapshot"]["began_from"] for status in each),
        "held": max(status["snapshot"]["held"] for status in each),
    }
    out["fragments"] = sorted((row for status in each for row in status["fragments"]), key=lambda row: row["index"])
    out["rounds"] = sorted((row for status in each for row in status["rounds"]), key=lambda row: row["round"])
    ids = dict.fromkeys(row["id"] for status in each for row in status["learners"])
    out["learners"] = [_learner(name, each) for name in ids]
    out["waiting"] = _waiting(answers)
    out["shards"] = [_shard(index, answer) for index, answer in enumerate(answers)]
    return out


def _combined(rule: Callable[[Iterable[Any]], Any], values: Sequence[Any]) -> Any:
    if not isinstance(values[0], dict):
        return rule(values)
    keys = dict.fromkeys(key for value in values for key in value)
    return {key: _combined(rule, [value[key] for value in values if key in value]) for key in keys}


def _sum_or_worst(values: Iterable[Any]) -> Any:
    given = list(values)
    if isinstance(given[0], str):
        return ", ".join(dict.fromkeys(filter(None, given)))
    return any(given) if isinstance(given[0], bool) else sum(given)


def _learner(name: str, each: Sequence[Status]) -> Status:
    """As the shard has it that heard from it last, with the ledger and the versions of all shards."""
    rows = [(row, len(status["fragments"])) for status in each for row in status["learners"] if row["id"] == name]
    newest, _ = min(rows, key=lambda one: (_STATES.index(one[0]["state"]), one[0]["last_contact_s"]))
    same = [(row, fragments) for row, fragments in rows if row["incarnation"] == newest["incarnation"]]
    return dict(newest) | {
        "ledger": _combined(sum, [row["ledger"] for row, _ in rows]),
        "versions": [max(versions) for versions in zip(*(row["versions"] for row, _ in same), strict=False)],
        "merged_fraction": sum(row["merged_fraction"] * n for row, n in same) / max(1, sum(n for _, n in same)),
        **{
            key: sum(row[key] for row, _ in same)
            for key in ("bad_payloads", "upload_s_per_sync", "download_s_per_sync")
        },
        "outliers": sum(row["outliers"] for row, _ in rows),
        "suspect": any(row["suspect"] for row, _ in rows),
        "lives": max(row["lives"] for row, _ in rows),
    }


def _waiting(answers: Sequence[Answer]) -> str:
    texts = [answer.error or answer.status["waiting"] for answer in answers]
    if len(set(texts)) == 1:
        return str(texts[0])
    return "; ".join(f"shard {index}: {text}" for index, text in enumerate(texts) if text)


def _shard(index: int, answer: Answer) -> Status:
    status = answer.status
    row = {"index": index, "address": answer.address, "error": answer.error}
    if not status:
        return row
    counts = {key: status[key] for key in ("epoch", "uptime_s", "rounds_merged", "bytes")}
    return row | counts | {"fragments": len(status["fragments"]), "rss_bytes": status["memory"]["rss_bytes"]}
