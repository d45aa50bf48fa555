"""`diloco status`: one picture of a running syncer, as tables on a terminal and as plain lines elsewhere."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Column, Table

from diloco._tools import units
from diloco._tools.terminal import LiteralConsole


def show_status(
    syncer: str, json_file: Path | None, timeout_s: float, key_file: str | None, syncer_key_file: str | None
) -> int:
    """Exit status: 0; 1 if nobody answers; 2 for a malformed address, or a file that cannot be used."""
    to_stdout = json_file is not None and str(json_file) == "-"
    import diloco
    from diloco._tools.report import why_unwritable, write_json

    # Refused before anything is asked.
    if json_file is not None and not to_stdout and (reason := why_unwritable(str(json_file))):
        return _fail(f"cannot write --json {json_file}: {reason}; choose a file in a writable directory", 2)

    try:
        status = diloco.status(syncer, timeout_s, key_file=key_file, syncer_key_file=syncer_key_file)
    except ValueError as error:
        return _fail(str(error), 2)
    except ConnectionError as error:
        return _fail(str(error), 1)
    if json_file is not None:
        write_json(status, str(json_file), indent=1)
    if not to_stdout:
        render(syncer, status, LiteralConsole())
    return 0


def _fail(text: str, code: int) -> int:
    print(f"diloco status: {text}", file=sys.stderr)
    return code


def render(syncer: str, status: dict[str, Any], console: Console) -> None:
    for line in headlines(syncer, status):
        console.print(line, soft_wrap=True)
    for title, columns, rows in (
        *([("shards", SHARD_COLUMNS, shard_rows(status))] if "shards" in status else []),
        ("learners", LEARNER_COLUMNS, learner_rows(status)),
        ("fragments", FRAGMENT_COLUMNS, fragment_rows(status)),
        ("open rounds", ROUND_COLUMNS, round_rows(status)),
    ):
        if console.is_terminal:
            table = Table(
                *(Column(name, overflow="fold") for name in columns),
                title=f"{title} ({len(rows)})",
                title_justify="left",
            )
            for row in rows:
                table.add_row(*row)
            console.print(table)
        else:
            console.print(f"{title} ({len(rows)})")
            for row in rows:
                pairs = (f"{column}={value}" for column, value in zip(columns, row, strict=True))
                console.print("  " + " ".join(pairs), soft_wrap=True)


def headlines(syncer: str, status: dict[str, Any]) -> list[str]:
    timings, memory, effective = status["timings"], status["memory"], status["effective"]
    restarted = f" since its restart (syncer epoch {status['epoch']})" if status["epoch"] > 1 else ""
    lines = [
        f"syncer {syncer}: {_kind(status['settings'])}, quorum {status['quorum']}, "
        f"up {units.duration(status['uptime_s'])}, {units.counted(status['rounds_merged'], 'round')} merged{restarted}",
        f"tokens: {status['run_tokens']:,} trained{_fate_of_tokens(status)}",
        f"times: step {units.duration(timings['step_s'])}, quorum {units.duration(timings['quorum_s'])}, "
        f"sync {units.duration(timings['sync_s'])}, round {units.duration(timings['round_s'])}; "
        f"measured sync_every {effective['sync_every']:.4g}, overlap_steps {effective['overlap_steps']:.3g}",
        f"traffic: {units.size(status['bytes']['in'])} received, {units.size(status['bytes']['out'])} sent",
        f"memory: the syncer uses {units.size(memory['rss_bytes'])}; pseudo-gradients that await a merge take "
        f"{units.size(memory['payload_bytes'])} (limit {units.size(memory['payload_limit_bytes'])})",
    ]
    if budget := int(status["settings"].get("max_tokens", 0)):
        lines.append(f"budget: {units.tokens_of_budget(status['run_tokens'], budget)}")
    if kept := status.get("capture"):
        ended = f"; ended: {kept['ended']}" if kept["ended"] else ""
        lines.append(
            f"capture: {units.size(kept['bytes'])} of {units.size(kept['limit_bytes'])} in {kept['folder']}{ended}"
        )
    if refused := ", ".join(f"{cause} {count}" for cause, count in status["refused"].items()):
        lines.append(f"contributions refused: {refused}")
    if away := ", ".join(f"{learner} for {units.duration(left)}" for learner, left in status["sent_away"].items()):
        lines.append(f"ejected: {away}")
    if status.get("stale"):
        lines.append(f"stale: {status['stale']}, and was rejected; the syncer's log says what to do")
    if status.get("waiting"):
        lines.append(f"waiting: {status['waiting']}")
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
    """The unmerged tokens of its processes that are gone. No process reports these, so they stay outstanding."""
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


SHARD_COLUMNS = ("shard", "address", "state", "fragments", "rounds", "memory")


def shard_rows(status: dict[str, Any]) -> list[list[str]]:
    def state(shard: dict[str, Any]) -> list[str]:
        if shard["error"]:
            return ["down", "-", "-", "-"]
        return ["up", str(shard["fragments"]), str(shard["rounds_merged"]), units.size(shard["rss_bytes"])]

    return [[str(shard["index"]), shard["address"], *state(shard)] for shard in status["shards"]]


LEARNER_COLUMNS = (
    "id",
    "state",
    "step",
    "clock",
    "tokens",
    "tokens/s",
    "merged",
    "contact",
    "bad",
    "lives",
    "host",
    "pid",
)


def learner_rows(status: dict[str, Any]) -> list[list[str]]:
    return [
        [
            learner["id"],
            learner["state"],
            str(learner["step"]),
            str(learner["clock"]),
            str(learner["tokens"]),
            f"{learner['tokens_per_s']:.0f}",
            f"{100 * learner['merged_fraction']:.0f}%",
            f"{units.duration(learner['last_contact_s'])} ago",
            str(learner["bad_payloads"]),
            str(learner["lives"]),
            learner["host"],
            str(learner["pid"]),
        ]
        for learner in status["learners"]
    ]


FRAGMENT_COLUMNS = ("fragment", "version", "parameters", "tensors", "due", "shard")


def fragment_rows(status: dict[str, Any]) -> list[list[str]]:
    by_arrival = status["settings"]["trigger"] == "arrival"
    return [
        [
            str(fragment["index"]),
            "{}.{}".format(*fragment["version"]),
            str(fragment["numel"]),
            _tensors(fragment["tensors"]),
            "-" if by_arrival else str(fragment["due"]),  # then every learner has due clocks of its own
            str(fragment["shard"]),
        ]
        for fragment in status["fragments"]
    ]


def _tensors(tensors: Any) -> str:
    if not isinstance(tensors, list):
        return str(tensors)
    return tensors[0] if len(tensors) == 1 else f"{tensors[0]} +{len(tensors) - 1}" if tensors else "-"


ROUND_COLUMNS = ("round", "fragment", "clock", "age", "complete", "pulled", "waiting for", "what")


def round_rows(status: dict[str, Any]) -> list[list[str]]:
    return [
        [
            str(round_["round"]),
            str(round_["fragment"]),
            str(round_["clock"]),
            units.duration(round_["age_s"]),
            _count(round_["complete"]),
            _count(round_["pulled"]),
            ",".join(round_["waiting_for"]) or "-",
            round_["text"],
        ]
        for round_ in status["rounds"]
    ]


def _count(value: Any) -> str:
    return str(len(value) if isinstance(value, list) else value)
