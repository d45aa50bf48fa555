"""Recomputes the token ledger of a run from what the processes left behind, without importing the package.

    python audit.py EVENTS.jsonl [MORE.jsonl ...] --ledger-dir DIR [--json FILE]
    python audit.py OUT_OF_A_LAUNCH [OUT_OF_ANOTHER_SITE ...] [--json FILE]

Inputs: the syncer's event log (`--event-log`, JSON lines; give several files in the order they were written, and
those of all shards) and the learners' ledger files (`<learner>.<incarnation>.ledger`, written in place, so that they
survive SIGKILL).

For every (incarnation, fragment), the intervals of tokens that were merged (event log) and discarded (ledger file)
must be pairwise disjoint, lie inside [0, tokens) and leave no hole but the tail, which is `outstanding` while the
incarnation lives or was closed, and `lost` once it is dead. A merge does not count if a restarted syncer went on from
an older version of the fragment (`recover`): those tokens are `lost`. A hole is also explained where the learner
declared the work sent and given up locally: `in_flight` while the syncer may still merge it, `lost` once the learner is
gone. Tokens from before a fragment's tensors were added to the model are `absent`: they do not count as processed
there. Any deviation is an error line and exit status 1.

Standard library only: this file can be copied next to the logs and run there.
"""

from __future__ import annotations

import argparse
import gzip
import json
import math
import re
import struct
import sys
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

MAGIC = b"DLCOLED1"
HEADER = struct.Struct("<8sQQQQQQQ64s")
ENTRY = struct.Struct("<QQQQ")
LONGEST_LINE_MIB, MOST_NESTING = 64, 64  # of an event
MOST_SHARDS = 1024
REASONS = ("overwritten", "blended", "carry_limit", "lost", "stale", "nonfinite", "refused", "in_flight", "absent")

# The fields of events that are read here or by `diloco replay`, and their forms: see has_form().
VERSION = (int, int)
MEMBER = {
    "learner": str, "incarnation": str, "from": int, "to": int, "steps": int, "base": VERSION, "weight": float,
    "norm": float, "answer_s": float,
}  # fmt: skip
FIELDS: dict[str, dict[str, object]] = {
    "start": {"shard": (int, int)},
    "plan": {"fragments": [{}]},
    "join": {"learner": str, "incarnation": str},
    "leave": {"learner": str, "incarnation": str, "why": str},
    "init": {"fragment": int, "version": VERSION},
    "recover": {"fragment": int, "version": VERSION, "from_version": VERSION},
    "open": {"pulled": [str]},
    "refuse": {"text": str},
    "merge": {
        "round": int, "fragment": int, "clock": int, "version": VERSION, "members": [MEMBER], "pulled": [str],
        "reason": str, "quorum_s": float, "wait_s": float, "grace_s": float, "merge_s": float,
    },
}  # fmt: skip


class AuditError(Exception):
    """An input that cannot be read at all; the message says which and why."""


@dataclass(frozen=True)
class Interval:
    start: int
    end: int
    what: str  # "merged" or a reason
    where: str  # for messages


@dataclass
class Ledger:
    """One ledger file: one incarnation's own account."""

    path: str
    learner: str
    incarnation: str
    tokens: int
    fragments: int
    closed: bool
    pid: int
    discards: list[tuple[int, int, int, str]] = field(default_factory=list)  # fragment, from, to, reason


@dataclass
class Log:
    """What the audit needs from the event log."""

    fragments: int = 0
    merges: list[dict[str, Any]] = field(default_factory=list)
    void: int = 0
    void_spans: dict[tuple[str, int], list[tuple[int, int]]] = field(default_factory=dict)  # (incarnation, fragment)
    refused: int = 0
    life: dict[str, str] = field(default_factory=dict)  # incarnation -> its last join/leave event
    order: dict[str, list[str]] = field(default_factory=dict)  # learner -> incarnations in the order they joined
    notes: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


def read_ledger(path: Path) -> Ledger:
    """Reads one ledger file; raises AuditError if it is not one."""
    with path.open("rb") as file:
        raw = file.read(128)
        if len(raw) == 128 and raw.startswith(MAGIC):
            raw += file.read(min(HEADER.unpack_from(raw)[4] * ENTRY.size, path.stat().st_size))
    if len(raw) < 128:
        raise AuditError(f"{path.name}: {len(raw)} bytes, a ledger file has at least 128")
    magic, incarnation, tokens, fragments, entries, state, pid, _, learner = HEADER.unpack_from(raw)
    if magic != MAGIC:
        raise AuditError(f"{path.name}: starts with {magic!r}, expected {MAGIC!r}")
    if 128 + entries * ENTRY.size > len(raw):
        raise AuditError(f"{path.name}: promises {entries} entries but has {len(raw)} bytes")
    ledger = Ledger(
        path=path.name,
        learner=learner.rstrip(b"\0").decode("utf-8", "replace"),
        incarnation=f"{incarnation:016x}",
        tokens=tokens,
        fragments=fragments,
        closed=state == 1,
        pid=pid,
    )
    for i in range(entries):
        fragment, start, end, reason = ENTRY.unpack_from(raw, 128 + i * ENTRY.size)
        name = REASONS[reason] if reason < len(REASONS) else f"unknown {reason}"
        ledger.discards.append((fragment, start, end, name))
    return ledger


def was_begun(path: Path) -> bool:
    """False for what a learner leaves that is killed while it makes the file: no magic yet, and no tokens."""
    with path.open("rb") as file:
        magic, _, tokens, *_ = HEADER.unpack(file.read(HEADER.size).ljust(HEADER.size, b"\0"))
    return any(magic) or bool(tokens)


def read_ledgers(directory: Path) -> list[Ledger]:
    """All ledger files of a folder, sorted by name, without those that were never begun."""
    if not directory.is_dir():
        raise AuditError(f"{directory}: no such directory; give the learners' ledger_dir")
    return [read_ledger(p) for p in sorted(directory.glob("*.ledger")) if was_begun(p)]


def earlier_pieces(path: Path) -> dict[int, Path]:
    """By number, what a launch has split off its event log: PATH.part1.gz and so on, or not yet compressed."""
    name = re.compile(re.escape(path.name) + r"\.part(\d+)(\.gz)?")
    files = sorted(path.parent.glob("*.part*"), reverse=True)
    return {int(found[1]): file for file in files if (found := name.fullmatch(file.name))}


def read_lines(path: Path) -> Iterator[bytes]:
    """The lines of an event log and its earlier pieces, with their ends. AuditError if they cannot be a log."""
    pieces = earlier_pieces(path)
    for number in range(1, len(pieces) + 1):
        if number not in pieces:
            raise AuditError(f"expected every piece of {path}, and {path.name}.part{number}.gz is missing; put it back")
        try:
            yield from read_piece(pieces[number])
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise AuditError(f"{pieces[number]} is damaged: {error}") from None
    yield from read_piece(path)


def read_piece(path: Path) -> Iterator[bytes]:
    with gzip.open(path) if path.match("*.part*.gz") else path.open("rb") as file:
        for number, line in enumerate(iter(lambda: file.readline((LONGEST_LINE_MIB << 20) + 1), b""), 1):
            if len(line) > LONGEST_LINE_MIB << 20:
                limit = f"longer than the limit of {LONGEST_LINE_MIB} MiB"
            elif is_too_deep(line):
                limit = f"nested deeper than the limit of {MOST_NESTING} levels"
            else:
                yield line.removeprefix(b"\xef\xbb\xbf")
                continue
            raise AuditError(f"{path.name} line {number} is {limit}; give the syncer's --event-log file")


def is_too_deep(line: bytes) -> bool:
    if line.count(b"[") + line.count(b"{") <= MOST_NESTING:
        return False
    depth = 0
    for token in re.finditer(rb'"(?:[^"\\]++|\\.)*+"?|([\[{])|([\]}])', line):
        depth += bool(token[1]) - bool(token[2])
        if depth > MOST_NESTING:
            return True
    return False


def read_events(paths: Iterable[Path]) -> tuple[list[dict[str, Any]], list[str]]:
    """Events of all files in order, and notes. A torn last line of a file is tolerated; any other bad line is not, nor
    one with a wrong checksum."""
    events: list[dict[str, Any]] = []
    notes: list[str] = []
    for path in paths:
        try:
            lines = [line.removesuffix(b"\n") for line in read_lines(path)]
        except OSError as error:
            raise AuditError(f"{path}: {error.strerror}; give the syncer's --event-log file") from error
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            event = parse_event(line)
            if event is not None:
                check_event(event, line, f"{path.name} line {number}")
                events.append(event)
                continue
            # A killed syncer leaves half a line; the next one goes on behind it.
            rest = line[max(line.rfind(b'{"event"'), 0) :]
            restart = parse_event(rest)
            last = not any(later.strip() for later in lines[number:])
            if restart is not None:
                check_event(restart, rest, f"{path.name} line {number}")
                events.append(restart)
            elif not last and not any(b'"start"' in later for later in lines[number : number + 1]):
                raise AuditError(f"{path.name} line {number}: not an event: {line[:60]!r}")
            notes.append(f"{path.name} line {number} is torn and was left out")
    return events, notes


def missing_shards(events: Iterable[dict[str, Any]]) -> list[str]:
    """One sentence for each shard of the syncer whose log is not among these events."""
    seen = {tuple(event["shard"]) for event in events if event["event"] == "start" and "shard" in event}
    counts = sorted({count for _, count in seen if count <= MOST_SHARDS})
    missing = [(index, count) for count in counts for index in range(count) if (index, count) not in seen]
    return [
        f"the event log of shard {index} of {count} is missing; give those of all shards" for index, count in missing
    ]


def check_event(event: dict[str, Any], line: bytes, where: str) -> None:
    if not sum_holds(line):
        raise AuditError(f"{where} was changed or damaged: its checksum is another one")
    for name, form in {"t": float, **FIELDS.get(event["event"], {})}.items():
        if name in event and not has_form(event[name], form):
            raise AuditError(f"{where}: '{name}' is not as a syncer writes it: {event[name]!a:.60}")


def has_form(value: Any, form: object) -> bool:
    """A form is int (a count), float (finite), str, a tuple of forms, [form] for any number of them, or a dictionary
    of forms, whose fields may be missing."""
    if isinstance(form, dict):
        return isinstance(value, dict) and all(has_form(value[name], form[name]) for name in form if name in value)
    if isinstance(form, list):
        return isinstance(value, list) and all(has_form(one, form[0]) for one in value)
    if isinstance(form, tuple):
        return isinstance(value, list) and len(value) == len(form) and all(map(has_form, value, form))
    if form is str:
        return isinstance(value, str) and value.encode(errors="replace").decode() == value
    if isinstance(value, float):
        return form is float and math.isfinite(value)
    return type(value) is int and 0 <= value < 2**64


@contextmanager
def fields_required() -> Iterator[None]:
    """Around code that reads events. Older logs have fewer fields, so one is missed only where it is needed."""
    try:
        yield
    except KeyError as error:
        raise AuditError(f"an event has no field {error}: the log was changed, or is of another version") from error


def sum_holds(line: bytes) -> bool:
    """Whether the CRC-32 at the end of a whole line is that of what stands before it. Older logs have none."""
    before, found, rest = line.rpartition(b',"crc":"')
    return not found or rest.rstrip() == b'%08x"}' % zlib.crc32(before)


def distinct(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a key is repeated")
    return fields


def parse_event(line: bytes) -> dict[str, Any] | None:
    try:
        event = json.loads(line, object_pairs_hook=distinct)
    except (ValueError, RecursionError):
        return None
    return event if isinstance(event, dict) and isinstance(event.get("event"), str) else None


def version_of(event: dict[str, Any], key: str = "version") -> tuple[int, int]:
    epoch, n = event[key]
    return int(epoch), int(n)


def digest(events: list[dict[str, Any]], notes: list[str]) -> Log:
    """Sorts the events out and drops the merges that a restarted syncer did not continue from."""
    log = Log(notes=list(notes))
    last: dict[int, tuple[int, int]] = {}
    void_since: dict[int, int] = {}
    for event in events:
        kind = event["event"]
        if kind == "plan":
            log.fragments = len(event["fragments"])
        elif kind == "merge":
            fragment, version = int(event["fragment"]), version_of(event)
            if fragment in last and version <= last[fragment]:
                log.errors.append(f"fragment {fragment}: version {list(version)} follows {list(last[fragment])}")
            last[fragment] = version
            check_members(event, log)
            log.merges.append(event)
        elif kind == "recover":
            kept = version_of(event, "from_version")
            settle_origin(log.merges, void_since, int(event["fragment"]), kept, version_of(event))
        elif kind == "init" and event.get("from") != "recovered":
            settle_origin(log.merges, void_since, int(event["fragment"]), (0, 0), version_of(event))
        elif kind == "refuse":
            log.refused += 1
        elif kind in ("join", "leave"):
            incarnation, learner = str(event["incarnation"]), str(event["learner"])
            log.life[incarnation] = kind
            lives = log.order.setdefault(learner, [])
            if kind == "join" and incarnation not in lives:
                lives.append(incarnation)
    drop_void(log, void_since)
    return log


def check_members(event: dict[str, Any], log: Log) -> None:
    members = event["members"]
    where = f"round {event.get('round')}, fragment {event['fragment']}"
    if not members:
        log.errors.append(f"{where}: merged without members")
    elif abs(sum(float(m.get("weight", 1 / len(members))) for m in members) - 1.0) > 1e-5:
        log.errors.append(f"{where}: weights add up to {sum(float(m['weight']) for m in members):.6f}, not to 1")


def settle_origin(
    merges: list[dict[str, Any]],
    void_since: dict[int, int],
    fragment: int,
    kept: tuple[int, int],
    version: tuple[int, int],
) -> None:
    """A life of the syncer begins `fragment` at `version`, from what had been `kept`: later merges of earlier epochs
    never reached it. The last beginning of a life counts. `void_since`: index of a merge -> epoch that voided it."""
    epoch = version[0]
    for index, merge in enumerate(merges):
        if int(merge["fragment"]) != fragment or version_of(merge)[0] >= epoch:
            continue
        if void_since.get(index) == epoch:
            del void_since[index]
        if version_of(merge) > kept and index not in void_since:
            void_since[index] = epoch


def drop_void(log: Log, void_since: dict[int, int]) -> None:
    log.void = len(void_since)
    for index in void_since:
        merge = log.merges[index]
        for member in merge["members"]:
            spans = log.void_spans.setdefault((str(member["incarnation"]), int(merge["fragment"])), [])
            spans.append((int(member["from"]), int(member["to"])))
    log.merges = [merge for index, merge in enumerate(log.merges) if index not in void_since]


def inside(spans: list[tuple[int, int]], start: int, end: int) -> bool:
    """Whether the spans together cover [start, end)."""
    for low, high in sorted(spans):
        if low <= start:
            start = max(start, high)
    return start >= end


def partition(
    label: str, intervals: list[Interval], tokens: int, explained: list[tuple[int, int]]
) -> tuple[int, list[tuple[int, int]], list[str]]:
    """The end of what is covered, the holes before it that are explained, and one message per deviation."""
    errors: list[str] = []
    holes: list[tuple[int, int]] = []
    covered = 0
    for i in sorted(intervals, key=lambda i: (i.start, i.end)):
        text = f"[{i.start}, {i.end}) {i.what} ({i.where})"
        if i.start >= i.end:
            errors.append(f"{label}: empty or reversed interval {text}")
            continue
        if i.end > tokens:
            errors.append(f"{label}: {text} reaches past the {tokens} tokens processed")
        if i.start < covered:
            twice = min(covered, i.end) - i.start
            errors.append(f"{label}: {text} overlaps what ends at {covered}: {twice} tokens twice")
        elif i.start > covered and inside(explained, covered, i.start):
            holes.append((covered, i.start))
        elif i.start > covered:
            errors.append(f"{label}: gap [{covered}, {i.start}) before {text}: {i.start - covered} tokens unaccounted")
        covered = max(covered, i.end)
    return covered, holes, errors


def is_lost(ledger: Ledger, log: Log) -> bool:
    """Dead: not closed, and the syncer saw it leave or a later life of the same learner join."""
    if ledger.closed:
        return False
    lives = log.order.get(ledger.learner, [])
    replaced = ledger.incarnation in lives and lives[-1] != ledger.incarnation
    return replaced or log.life.get(ledger.incarnation) == "leave"


@fields_required()
def audit(events: list[dict[str, Any]], ledgers: list[Ledger], notes: Iterable[str] = ()) -> dict[str, Any]:
    """The whole audit as a report: ok, errors, ledger (summed over fragments), learners, rounds."""
    log = digest(events, list(notes))
    errors = log.errors
    errors += missing_shards(events)
    merged: dict[tuple[str, int], list[Interval]] = {}
    owners: dict[str, str] = {}
    for event in log.merges:
        for m in event["members"]:
            owners[str(m["incarnation"])] = str(m["learner"])
            where = f"round {event.get('round')}, version {list(version_of(event))}"
            merged.setdefault((str(m["incarnation"]), int(event["fragment"])), []).append(
                Interval(int(m["from"]), int(m["to"]), "merged", where)
            )
    known = {ledger.incarnation for ledger in ledgers}
    for incarnation in sorted(owners.keys() - known):
        errors.append(f"learner {owners[incarnation]}: no ledger file for its incarnation {incarnation}")
    total = {"processed": 0, "merged": 0, "outstanding": 0, "in_flight": 0}
    discarded: Counter[str] = Counter()
    learners: dict[str, dict[str, Any]] = {}
    for ledger in ledgers:
        one = account(ledger, log, merged, errors)
        for key in total:
            total[key] += one[key]
        discarded.update(one["discarded"])
        learners.setdefault(ledger.learner, {"incarnations": []})["incarnations"].append(one)
    position = {incarnation: n for n, incarnation in enumerate(i for lives in log.order.values() for i in lives)}
    for one_learner in learners.values():
        lives = one_learner["incarnations"]
        lives.sort(key=lambda life: position.get(life["incarnation"], len(position)))
        processed = sum(life["processed"] for life in lives)
        one_learner["merged_fraction"] = sum(life["merged"] for life in lives) / processed if processed else 0.0
        one_learner["fragments_merged"] = len({f for life in lives for f in life["fragments_merged"]})
    accounted = total["merged"] + total["outstanding"] + total["in_flight"] + sum(discarded.values())
    if not errors and accounted != total["processed"]:
        errors.append(f"{accounted} tokens accounted for, {total['processed']} processed")
    return {
        "ok": not errors,
        "errors": errors,
        "notes": log.notes,
        "ledger": {**total, "discarded": dict(discarded)},
        "learners": learners,
        "fragments": log.fragments,
        "rounds": len(log.merges),
        "void_merges": log.void,
        "refused": log.refused,
    }


def account(
    ledger: Ledger, log: Log, merged: dict[tuple[str, int], list[Interval]], errors: list[str]
) -> dict[str, Any]:
    """One incarnation: sums over its fragments; deviations are appended to `errors`."""
    fragments = ledger.fragments or log.fragments
    lost = is_lost(ledger, log)
    one: dict[str, Any] = {
        "incarnation": ledger.incarnation,
        "tokens": ledger.tokens,
        "pid": ledger.pid,
        "state": "closed" if ledger.closed else "lost" if lost else "running",
        "processed": ledger.tokens * fragments,
        "merged": 0,
        "outstanding": 0,
        "in_flight": 0,
        "discarded": {},
        "fragments_merged": [],
    }
    strays = {f for i, f in merged if i == ledger.incarnation} | {f for f, *_ in ledger.discards}
    for fragment in sorted(f for f in strays if f >= fragments):
        errors.append(f"learner {ledger.learner}: fragment {fragment} is accounted for, but there are {fragments}")
    for fragment in range(fragments):
        intervals = list(merged.get((ledger.incarnation, fragment), ()))
        if intervals:
            one["fragments_merged"].append(fragment)
        one["merged"] += sum(i.end - i.start for i in intervals)
        void = log.void_spans.get((ledger.incarnation, fragment), [])
        sent = [(start, end) for f, start, end, reason in ledger.discards if f == fragment and reason == "in_flight"]
        for f, start, end, reason in ledger.discards:
            if f != fragment or reason == "in_flight":
                continue
            intervals.append(Interval(start, end, reason, ledger.path))
            if reason == "absent":
                one["processed"] -= end - start
            else:
                one["discarded"][reason] = one["discarded"].get(reason, 0) + end - start
        label = f"learner {ledger.learner} ({ledger.incarnation}), fragment {fragment}"
        covered, holes, problems = partition(label, intervals, ledger.tokens, void + sent)
        errors.extend(problems)
        for start, end in holes:
            if one["state"] == "running" and not inside(void, start, end):
                one["in_flight"] += end - start
            else:
                one["discarded"]["lost"] = one["discarded"].get("lost", 0) + end - start
        tail = max(0, ledger.tokens - covered)
        if lost and tail:
            one["discarded"]["lost"] = one["discarded"].get("lost", 0) + tail
        elif not lost:
            one["outstanding"] += tail
    return one


def render(report: dict[str, Any]) -> str:
    """The report as text for a terminal."""
    ledger = report["ledger"]
    lines = [f"ERROR {error}" for error in report["errors"]] + [f"note: {note}" for note in report["notes"]]
    for name, one in sorted(report["learners"].items()):
        states = ", ".join(f"{life['tokens']} tokens ({life['state']})" for life in one["incarnations"])
        lines.append(f"learner {name}: {states}; {one['merged_fraction']:.1%} merged")
    processed = ledger["processed"] or 1
    lines.append(f"{report['rounds']} rounds; {ledger['processed']} tokens summed over {report['fragments']} fragments")
    parts = {"merged": ledger["merged"], "outstanding": ledger["outstanding"], "in_flight": ledger["in_flight"]}
    parts |= ledger["discarded"]
    lines += [f"  {name:<12}{tokens:>14}  {tokens / processed:7.2%}" for name, tokens in parts.items()]
    if report["void_merges"]:
        lines.append(
            f"{report['void_merges']} merges are void: a restarted syncer went on from older versions or a snapshot"
        )
    lines.append("exact: the intervals partition every token" if report["ok"] else "NOT exact")
    return "\n".join(lines)


def inputs_of(given: list[Path], ledger_dir: Path | None) -> tuple[list[Path], list[Ledger]]:
    """The event logs and the ledgers. A directory is the --out of a launch, or a copy of its `ledgers`."""
    logs: list[Path] = []
    folders = [ledger_dir] if ledger_dir else []
    for path in given:
        if ledger_dir is None and not path.exists():
            raise AuditError(f"{path}: no such directory; give the --out of each site")
        if not path.is_dir():
            logs.append(path)
            continue
        own = sorted(path.glob("events*.jsonl"), key=lambda log: log.stat().st_mtime)
        kept = [folder for folder in (path / "ledgers", path) if any(folder.glob("*.ledger"))]
        if not (own or kept or (path / "logs").is_dir()):
            raise AuditError(f"{path} has no event log and no ledgers; give the --out of `diloco launch`")
        if own and logs:
            raise AuditError(f"{path} has an event log too; give one run, and the sites that have joined it")
        logs, folders = logs + own, folders + kept
    if not logs:
        raise AuditError("none of these directories has an event log; add the --out of the run's first site")
    ledgers = sorted(
        (one for folder in folders for one in read_ledgers(folder)), key=lambda one: (one.path, one.tokens, one.closed)
    )
    return logs, list({one.path: one for one in ledgers}.values())  # of two copies, the later one counts


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="diloco audit", description=(__doc__ or "").split("\n", maxsplit=1)[0])
    parser.add_argument(
        "events",
        nargs="+",
        type=Path,
        metavar="EVENTS",
        help="the --out of a launch and of each site that joined it, or event logs of all shards, oldest first",
    )
    parser.add_argument("--ledger-dir", type=Path, help="directory with the learners' *.ledger files")
    parser.add_argument("--json", metavar="FILE", help="also write the report as JSON ('-': only that, to stdout)")
    args = parser.parse_args(argv)
    if args.ledger_dir is None and not any(path.is_dir() for path in args.events):
        parser.error(f"{args.events[0]} is no directory of a launch, and event logs need --ledger-dir")
    try:
        if args.json and args.json != "-":
            with open(args.json, "a", encoding="utf-8"):
                pass
        logs, ledgers = inputs_of(args.events, args.ledger_dir)
        events, notes = read_events(logs)
        report = audit(events, ledgers, notes)
        if args.ledger_dir is None and any("no ledger file" in error for error in report["errors"]):
            report["notes"].append("add the --out of every site that has joined, or a copy of its `ledgers`")
    except (OSError, AuditError) as error:
        print(f"audit: {error}", file=sys.stderr)
        return 2 if isinstance(error, OSError) else 1
    text = json.dumps(report, indent=1)
    if args.json and args.json != "-":
        Path(args.json).write_text(f"{text}\n", encoding="utf-8")
    print(text if args.json == "-" else render(report))
    return 0 if report["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
