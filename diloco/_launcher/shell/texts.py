"""What a launch says at its start and at its end."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Iterable, Iterator

from diloco._base.display import units
from diloco._base.display.metrics import metrics_text
from diloco._base.errors import coded, counted
from diloco._base.shard_status import Status, has_stopped_early, written_off
from diloco._launcher.clusters.cores import Cores
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.events import Exit
from diloco._launcher.core.process import ProcessState
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.display import LearnerRow, share_of_plan
from diloco._launcher.shell.shards import ShardProcesses
from diloco._launcher.state.event_logs import EventLog

_WHOLE_PLAN = 0.99  # Unchanged scripts end a plan of steps by an estimate.
_NO_PRESET = (
    "This run has no preset, and the default settings give a worse model (docs/results/quality.md). Begin a run with "
    "--preset auto and another --out."
)


def opening(
    options: LaunchOptions,
    placement: Placement,
    shards: ShardProcesses,
    status: Status,
    trains: bool,
    changes: Iterable[str],
) -> Iterator[str]:
    if not trains:
        yield (
            f"The run in {options.out} has spent its budget already, so the script is not started. A larger "
            "--max-tokens trains it further, and another --out begins a new run."
        )
        return
    verb = f"Continuing the run after {status['run_tokens']:,} tokens" if status["run_tokens"] else "Starting a run"
    ranks = f" of {options.ranks * options.nodes} ranks" if options.ranks * options.nodes > 1 else ""
    yield (
        f"{verb} with {counted(options.learners, 'learner')}{ranks}. The syncer is at {shards.public_address}, and the "
        f"logs are in {options.log('').parent}."
    )
    if status["settings"]["preset"] == "none":
        yield coded("no-preset", _NO_PRESET)
    yield from changes
    yield _where_it_merges(options, placement.cores)
    yield _where_to_watch(shards.urls, options.http_public, placement)
    if options.listen and not placement.in_pod:
        yield f"`diloco invite {shlex.quote(options.out)} SITE` lets another site join."


def joining(options: LaunchOptions, status: Status, trains: bool) -> str:
    if not trains:
        return "The run is over or stopping, so the script is not started."
    return (
        f"Joining the run at {options.join} after {status['run_tokens']:,} tokens, as the site {options.site} with "
        f"{counted(options.learners, 'learner')}. The logs are in {options.log('').parent}."
    )


def use_of_gpus(options: LaunchOptions, placement: Placement) -> str:
    """Says how this site's learners use their GPUs, and how large that makes the batch."""
    ranks, each = options.learners * options.ranks * options.nodes, options.gpus
    if placement.seats and (named := placement.seats[0].variables.get("CUDA_VISIBLE_DEVICES")) is not None:
        each = len(named.split(",")) if named else 0
    if not each:
        use = "The learners train on the CPU." if each == 0 else "Each learner has the GPUs that the cluster gives it."
    else:
        gpus = counted(each * options.nodes, "GPU")
        use = f"Each learner has {gpus} for {counted(options.ranks * options.nodes, 'rank')}."
    if each and each > options.ranks:
        use += f" The rest stay idle unless the script spreads its model over them; --ranks {each} uses them all."
    if placement.unused_gpus:
        use += f" No learner has the other {counted(placement.unused_gpus, 'GPU')}."
    return f"{use} The whole batch of this site is that of {counted(ranks, 'rank')}."


def _where_it_merges(options: LaunchOptions, cores: Cores) -> str:
    who = "The syncer" if options.shards == 1 else f"Each of the {options.shards} shards"
    device = f"torch's device {options.merge_device}" if options.merge_device else "the CPU"
    where = f"on {device} with {counted(cores.of_shard, 'thread')}"
    return f"{who} merges {where}. The sync interval to expect follows in the first sync. {cores.warning}".strip()


def _where_to_watch(urls: list[str], public: bool, placement: Placement) -> str:
    metrics = ", ".join(f"{url}metrics" for url in urls)
    if public:
        return f"Watch it at {urls[0]} in a browser. Prometheus can scrape {metrics}"
    host = f"the launcher's machine (host name '{socket.gethostname()}')"
    if placement.shard_hosts:
        host = placement.shard_hosts[0].host if 0 in placement.shard_hosts else host
        return f"Watch shard 0 at {urls[0]} in a browser on {host}. Other hosts need --http and --http-public."
    return f"Watch it at {urls[0]} in a browser on {host}. Only there can Prometheus scrape {metrics} (see --http)."


def summary(
    first: Status,
    last: Status,
    rows: list[LearnerRow],
    seconds: float,
    logs: list[EventLog] | None,
    restarted: bool = True,
) -> str:
    """Returns the run's summary. It needs `logs` if learners may have outlived a syncer and its ledger."""
    tokens, ledger, budget = last["run_tokens"], last["ledger"], int(last["settings"]["max_tokens"])
    lines = [f"The run has trained on {tokens:,} tokens" + (f" of a budget of {budget:,}." if budget else ".")]
    lines += _undelivered(last)
    if has_stopped_early(last):
        lines.append("A script has stopped the run early, at all sites.")
    if ledger["processed"]:
        added = f" added {tokens - first['run_tokens']:,} tokens and" if first["run_tokens"] else ""
        restarts = counted(sum(row.restarts for row in rows), "learner restart")
        lines.append(f"This launch{added} took {units.duration(seconds)}, with {restarts}.")
        rounds, merged, processed = last["rounds_merged"], ledger["merged"], ledger["processed"]
        if logs is not None:
            rounds, merged = sum(log.rounds for log in logs), sum(log.merged_tokens for log in logs)
            trained = tokens + written_off(last) - first["run_tokens"] - written_off(first)
            processed = max(1, merged, trained * len(last["fragments"]))
        who = "The syncer was restarted, and" if logs is not None and restarted else "The syncer"
        share = 1000 * merged // processed / 10
        if logs is None or all(log.rounds for log in logs):
            lines.append(
                f"{who} merged {share:g}% of the new tokens into the global weights, in {counted(rounds, 'round')}."
            )
        else:  # a shard keeps its log elsewhere
            lines.append(f"{who} has merged {counted(last['rounds_merged'], 'round')} since.")
    elif last.get("learners"):
        lines.append("The script made no step in this launch.")
    if named := [
        f"{row['id']} ({counted(row['outliers'], 'time')})" for row in last.get("learners", ()) if row["outliers"]
    ]:
        lines.append(f"Learners that were named as outliers: {', '.join(named)}. The syncer's log has the details.")
    if device := last.get("merge_device"):
        lines.append(f"Merges: {units.device_merges(device)}.")
    if failed := [row.name for row in rows if row.state == ProcessState.FAILED]:
        lines.append(f"Learners that did not finish: {', '.join(failed)}.")
    return "\n".join(lines)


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


def site_summary(
    options: LaunchOptions, status: Status, rows: list[LearnerRow], seconds: float, end: Exit
) -> tuple[str, str]:
    """Returns the lines about the run, and the one about the model."""
    own = sum(tokens for name, tokens in status["counted_tokens"].items() if name.startswith(f"{options.site}."))
    restarts = counted(sum(row.restarts for row in rows), "learner restart")
    run = f"The run has trained on {status['run_tokens']:,} tokens, {own:,} of them at this site.\n"
    run += f"This launch took {units.duration(seconds)}, with {restarts}."
    which = "The final weights are" if end.is_over else "The run is not over. Its present weights are"
    return run, f"{which} in {options.model} ({units.size(options.model.stat().st_size)})." if end.has_model else ""


def last_metrics(status: Status) -> str:
    metrics = metrics_text(status.get("figures", {}))
    return f"The scripts last reported {metrics}." if metrics else ""


def without_model(options: LaunchOptions, sites: list[str], may_train: bool) -> str:
    advice = f" Copy {options.model} there, or repeat this command and theirs."
    if may_train:
        advice = " They may still be training. After you repeat this command, diloco stop ends the run at every site."
    return coded(
        "site-without-model", f"These sites have not confirmed that they got this model: {', '.join(sites)}.{advice}"
    )
