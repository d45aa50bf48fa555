"""What a launch says at its end."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.display.status import LearnerRow, share_of_plan, unit_of
from diloco._base.errors import coded, counted
from diloco._base.shard_status import Status, written_off
from diloco._launcher.core.events import Exit
from diloco._launcher.core.process import ProcessState
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.event_logs import EventLog

_WHOLE_PLAN = 0.99  # Unchanged scripts end a plan of steps by an estimate.
_NEARLY_ALL = 99.0  # percent of the tokens


@dataclass
class Summary:
    """The terminal shows `work` and `attention`, and the report shows all three."""

    work: str = ""
    attention: list[str] = field(default_factory=list)
    details: list[str] = field(default_factory=list)


def ending(status: Status, end: Exit, *, was_stopped: bool) -> str:
    early = "A script has stopped the run early, at all sites." if status.get("stopped_early") else ""
    if end.failures:
        return f"The launch has failed. {early}".strip()
    if early or (end.is_over and int(status.get("settings", {}).get("max_tokens", 0))):
        return early or "The budget is spent."
    return "The launch was stopped." if was_stopped and not end.is_over else "Training has finished."


def of_first_site(
    first: Status, last: Status, rows: list[LearnerRow], seconds: float, logs: list[EventLog] | None = None
) -> Summary:
    """Summarises the run. It needs `logs` if learners may have outlived a shard's process and its ledger."""
    tokens, budget, unit = last["run_tokens"], int(last["settings"]["max_tokens"]), unit_of(last)
    work = f"The run has trained on {counted(tokens, unit[:-1])}"
    work += f" of a budget of {budget:,}." if budget else "."
    summary = Summary(work, [*_undelivered(last)])
    if last["ledger"]["processed"]:
        added = f" added {tokens - first['run_tokens']:,} {unit} and" if first["run_tokens"] else ""
        summary.work += f" This launch{added} {_took(seconds, rows)}."
        if logs is None or all(log.rounds for log in logs):  # A shard may keep its log on another disk.
            share, rounds = _merged(first, last, logs)
            text = f"The syncer merged {share:g}% of the new {unit} into the weights, in {counted(rounds, 'round')}."
            (summary.attention if share < _NEARLY_ALL else summary.details).append(text)
    elif last.get("learners"):
        summary.attention.append("The script made no step in this launch.")
    if named := [
        f"{row['id']} ({counted(row['outliers'], 'time')})" for row in last.get("learners", ()) if row["outliers"]
    ]:
        text = f"Learners that were named as outliers: {', '.join(named)}. The syncer's log has the details."
        summary.attention.append(text)
    if device := last.get("merge_device"):
        (summary.attention if device["fallbacks"] else summary.details).append(
            f"Merges: {units.device_merges(device)}."
        )
    if failed := [row.name for row in rows if row.state == ProcessState.FAILED]:
        summary.attention.append(f"Learners that did not finish: {', '.join(failed)}.")
    return summary


def _took(seconds: float, rows: list[LearnerRow]) -> str:
    own = [row.restarts for row in rows if row.restarts is not None]
    where = " at this site" if len(own) < len(rows) else ""
    return f"took {units.duration(seconds)}, with {counted(sum(own), 'learner restart')}{where}"


def _merged(first: Status, last: Status, logs: list[EventLog] | None) -> tuple[float, int]:
    """Returns the percentage of this launch's tokens that are in the weights, and the number of its rounds."""
    rounds, merged, processed = last["rounds_merged"], last["ledger"]["merged"], last["ledger"]["processed"]
    if logs is not None:
        rounds, merged = sum(log.rounds for log in logs), sum(log.merged_tokens for log in logs)
        trained = last["run_tokens"] + written_off(last) - first["run_tokens"] - written_off(first)
        processed = max(1, merged, trained * len(last["fragments"]))
    return 1000 * merged // processed / 10, rounds


def _undelivered(status: Status) -> Iterator[str]:
    """Names the learners whose last steps the weights lack. The ledger has written off those of one that is gone."""
    merged = status.get("merged_tokens", {})
    if awaited := [name for name, tokens in merged.items() if tokens < status["counted_tokens"][name]]:
        yield f"That includes the last steps of {', '.join(awaited)}, which have not reached the weights."
    if _is_complete(status):
        return
    behind = {name for name, tokens in merged.items() if tokens < status["trained"][name]} - set(awaited)
    gone = (row for row in status.get("learners", ()) if row["state"] == "gone" and not row["finished"])
    if lost := [row["id"] for row in gone if row["id"] in behind and row["tokens"] and row["merged_fraction"] < 1]:
        yield f"The last steps of {', '.join(lost)} were not delivered, so the weights lack them."


def _is_complete(status: Status) -> bool:
    """Whether others have made up for all lost steps, up to the end of the budget, the plan or an epoch."""
    finished = [row | {"state": "live"} for row in status.get("learners", ()) if row["finished"]]
    if share_of_plan(status | {"learners": finished}) >= _WHOLE_PLAN:
        return True
    leased = [(record["read"], record["size"]) for record in status.get("data", ()) if record["leased"]]
    is_read = [len(edges) == 2 and edges[0] == 0 and size and edges[1] % size == 0 for edges, size in leased]
    return 0 < int(status["settings"]["max_tokens"]) <= status["run_tokens"] or (bool(is_read) and all(is_read))


def of_joined_site(
    options: LaunchOptions, status: Status, rows: list[LearnerRow], seconds: float, end: Exit
) -> Summary:
    own = sum(tokens for name, tokens in status["counted_tokens"].items() if name.startswith(f"{options.site}."))
    work = f"The run has trained on {status['run_tokens']:,} {unit_of(status)}, {own:,} of them at this site."
    summary = Summary(f"{work} This launch {_took(seconds, rows)}.")
    if end.has_model:
        which = "The final weights are" if end.is_over else "The run is not over. Its present weights are"
        summary.attention.append(f"{which} in {options.model} ({units.size(options.model.stat().st_size)}).")
    return summary


def last_metrics(status: Status) -> str:
    metrics = metrics_text(status.get("figures", {}), unit=unit_of(status))
    return f"The scripts last reported {metrics}." if metrics else ""


def without_model(options: LaunchOptions, sites: list[str], may_train: bool) -> str:
    advice = f" Copy {options.model} there, or repeat this command and theirs."
    if may_train:
        advice = " They may still be training. After you repeat this command, diloco stop ends the run at every site."
    return coded(
        "site-without-model", f"These sites have not confirmed that they got this model: {', '.join(sites)}.{advice}"
    )
