"""`diloco status`: one picture of a running syncer, as tables on a terminal and as plain lines elsewhere."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from rich.console import Console

import diloco
from diloco._base.display import units
from diloco._base.display.command import exits
from diloco._base.display.inner_scale import inner_scale_text
from diloco._base.display.metrics import metrics_text
from diloco._base.display.status import LearnerRow, headline, learner_cells, progress_of, table, unit_of
from diloco._base.display.terminal import LiteralConsole
from diloco._base.errors import counted
from diloco._base.shard_status import written_off
from diloco._tools.report import check_outputs, write_json
from diloco.cli.options import AnswerTimeout, JsonFile, KeyFile, Run, SyncerKeyFile
from diloco.cli.target import find


@exits("status", {ValueError: 2, ConnectionError: 1})
def show_status(
    syncer: Run = "127.0.0.1:29400",
    json_file: JsonFile = None,
    timeout_s: AnswerTimeout = 5.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show progress, loss, a timeline and what limits the run, until Ctrl-C.")
    ] = False,
    is_whole: Annotated[
        bool, typer.Option("--all", help="Also show each fragment, the open rounds, timings and memory use.")
    ] = False,
) -> int:
    """Show the learners of a run, and what its rounds wait for."""
    if watch and json_file is not None:
        raise typer.BadParameter("--json writes one status, and --watch shows many; leave out one of them")
    check_outputs(json_file)
    target = find(syncer, key_file, syncer_key_file, timeout_s)
    if watch:
        from diloco.cli.watch import watch_status

        watch_status(target.address, timeout_s, target.keys)
        return 0
    status = diloco.status(target.address, timeout_s, key_file=target.key_file, syncer_key_file=target.syncer_key_file)
    write_json(status, json_file, indent=1)
    if json_file != "-":
        render(target.address, status, LiteralConsole(), is_whole=is_whole)
    return 0


def render(syncer: str, status: dict[str, Any], console: Console, *, is_whole: bool = False) -> None:
    learners = [LearnerRow.of(row, _details(row, is_whole)) for row in status["learners"]]
    lines = [headline(progress_of(status), learners), *headlines(syncer, status)]
    for line in lines + (_of_syncer(status) if is_whole else []):
        console.print(line, soft_wrap=True)
    tables = {"shards": [shard_row(shard) for shard in status["shards"]]} if "shards" in status else {}
    tables["learners"] = learner_cells(learners, unit_of(status))
    if is_whole:
        tables["fragments"] = [fragment_row(fragment, status["settings"]) for fragment in status["fragments"]]
        tables["open rounds"] = [round_row(round_) for round_ in status["rounds"]]
    for title, rows in tables.items():
        console.print(f"{title} ({len(rows)})")
        if console.is_terminal and rows:
            console.print(table(rows))
        else:
            for row in rows:
                console.print("  " + " ".join(f"{column}={value}" for column, value in row.items()), soft_wrap=True)


def headlines(syncer: str, status: dict[str, Any]) -> list[str]:
    lost, unit = written_off(status), unit_of(status)
    restarted = f" since its restart (syncer epoch {status['epoch']})" if status["epoch"] > 1 else ""
    lines = [
        f"syncer {syncer}: {_kind(status['settings'])}, quorum {status['quorum']}, "
        f"up {units.duration(status['uptime_s'])}, {counted(status['rounds_merged'], 'round')} merged{restarted}",
        f"{unit}: {status['run_tokens'] + lost:,} trained{_fate_of_tokens(status)}",
        f"traffic: {units.size(status['bytes']['in'])} received, {units.size(status['bytes']['out'])} sent",
    ]
    if lost:
        lines.append(f"progress: {status['run_tokens']:,} {unit} count, because the updates of {lost:,} were lost")
    if status["fitted"]:
        lines.append("chosen by the preset: " + ", ".join(map(" = ".join, status["fitted"].items())))
    if scale := inner_scale_text(status):
        lines.append(f"optimizer: it uses {scale}")
    if metrics := status.get("figures"):
        lines.append(f"metrics: {metrics_text(metrics, len(metrics), unit)}")
    if device := status.get("merge_device"):
        lines.append(f"merges: {units.device_merges(device)}")
    if kept := status.get("capture"):
        ended = f"; ended: {kept['ended']}" if kept["ended"] else ""
        lines.append(
            f"capture: {units.size(kept['bytes'])} of {units.size(kept['limit_bytes'])} in {kept['folder']}{ended}"
        )
    if refused := ", ".join(f"{cause} {count}" for cause, count in status["refused"].items()):
        lines.append(f"contributions refused: {refused}")
    if named := [f"{row['id']} ({counted(row['outliers'], 'time')})" for row in status["learners"] if row["outliers"]]:
        lines.append(f"outliers: {', '.join(named)}; the syncer's log has the details")
    if away := ", ".join(f"{learner} for {units.duration(left)}" for learner, left in status["sent_away"].items()):
        lines.append(f"ejected: {away}")
    if status.get("stale"):
        lines.append(f"stale: {status['stale']}, and was rejected; the syncer's log says what to do")
    if status.get("waiting"):
        lines.append(f"waiting: {status['waiting']}")
    return lines


def _of_syncer(status: dict[str, Any]) -> list[str]:
    timings, memory, effective = status["timings"], status["memory"], status["effective"]
    lines = [
        f"times: step {units.duration(timings['step_s'])}, quorum wait {units.duration(timings['quorum_s'])}, "
        f"sync {units.duration(timings['sync_s'])}, round {units.duration(timings['round_s'])}; "
        f"measured sync_every {effective['sync_every']:.4g}, overlap_steps {effective['overlap_steps']:.3g}",
        f"memory: the syncer uses {units.size(memory['rss_bytes'])}; pseudo-gradients that await a merge take "
        f"{units.size(memory['payload_bytes'])} (limit {units.size(memory['payload_limit_bytes'])})",
    ]
    if factor := effective.get("extrapolation"):
        lines.append(f"extrapolation: the outer step is {factor:.2g} times the mean update, in its leading directions")
    return lines


def _fate_of_tokens(status: dict[str, Any]) -> str:
    ledger, fragments = status["ledger"], len(status["fragments"])
    if not ledger["processed"] or not fragments:
        return ""
    if status["epoch"] > 1:  # the ledger has what an earlier syncer process merged as outstanding
        dropped = sum(ledger["discarded"].values()) // fragments
        return f"; {ledger['merged'] // fragments:,} merged since the syncer's restart, {dropped:,} discarded"
    lost = min(ledger["outstanding"], sum(_lost(learner, fragments) for learner in status["learners"]))
    discarded = ledger["discarded"] | {"lost": ledger["discarded"].get("lost", 0) + lost}
    return "; " + units.ledger_shares(ledger | {"outstanding": ledger["outstanding"] - lost, "discarded": discarded})


def _lost(learner: dict[str, Any], fragments: int) -> int:
    """Returns the unmerged tokens of its processes that are gone.

    No process reports these, so they stay outstanding.
    """
    ledger = learner["ledger"]
    unmerged: int = ledger["processed"] - ledger["merged"] - sum(ledger["discarded"].values())
    if learner["state"] != "gone" or learner["finished"]:
        unmerged -= round(learner["tokens"] * fragments * (1 - learner["merged_fraction"]))
    return max(0, unmerged)


def _kind(settings: dict[str, str]) -> str:
    words = [settings["mode"]]
    if settings["preset"] != "none":
        words.insert(0, f"preset {settings['preset']}")
    if settings["trigger"] != "due":
        words.append(f"trigger {settings['trigger']}")
    return ", ".join(words)


def shard_row(shard: dict[str, Any]) -> dict[str, object]:
    return {
        "shard": shard["index"],
        "address": shard["address"],
        "site": shard["hosted"]["term"].partition(".")[0] if "hosted" in shard else "-" if shard["error"] else "first",
        "state": "down" if shard["error"] else "up",
        "fragments": shard.get("fragments", "-"),
        "rounds": shard.get("rounds_merged", "-"),
        "memory": "-" if shard["error"] else units.size(shard["rss_bytes"]),
    }


def _details(learner: dict[str, Any], is_whole: bool) -> dict[str, object]:
    usual = {"merged": f"{learner['merged_fraction']:.0%}", "host": learner["host"], "pid": learner["pid"]}
    rest = {
        "clock": learner["clock"],
        "trained": learner["tokens"],
        "contact": f"{units.duration(learner['last_contact_s'])} ago",
        "bad": learner["bad_payloads"],
        "incarnations": learner["lives"],
    }
    return usual | rest if is_whole else usual


def fragment_row(fragment: dict[str, Any], settings: dict[str, str]) -> dict[str, object]:
    return {
        "fragment": fragment["index"],
        "version": "{}.{}".format(*fragment["version"]),
        "parameters": fragment["numel"],
        "tensors": fragment["tensors"],
        "due": "-" if settings["trigger"] == "arrival" else fragment["due"],  # then every learner has its own
        "shard": fragment["shard"],
    }


def round_row(round_: dict[str, Any]) -> dict[str, object]:
    return {
        **{key: round_[key] for key in ("round", "fragment", "clock")},
        "age": units.duration(round_["age_s"]),
        "complete": round_["complete"],
        "pulled": len(round_["pulled"]),
        "waiting for": ",".join(round_["waiting_for"]) or "-",
        "what": round_["text"],
    }
