"""Recomputes the token ledger of a run from what the processes left behind, without importing the package.

    python audit.py EVENTS.jsonl [MORE.jsonl ...] --ledger-dir DIR [--json FILE]
    python audit.py OUT_OF_A_LAUNCH [OUT_OF_ANOTHER_SITE ...] [--json FILE]

Inputs: the syncer's event log (`--event-log`, JSON lines; give several files in the order they were written, and
those of all shards) and the learners' ledger files (`<learner>.<incarnation>.ledger`, written in place, so that they
survive SIGKILL).

For every (incarnation, fragment), the intervals of tokens that were merged (event log) and discarded (ledger file)
must be pairwise disjoint, lie inside [0, tokens) and leave no hole but the tail, which is `outstanding` while the
incarnation runs or was closed, and `lost` once it is dead. A merge does not count if a restarted syncer went on from
an older version of the fragment (`recover`): those tokens are `lost`. A hole is also explained where the learner
declared the work sent and given up locally: `in_flight` while the syncer may still merge it, `lost` once the learner is
gone. Tokens from before a fragment's tensors were added to the model are `absent`: they do not count as processed
there. What a run gave up by going back to a snapshot is `abandoned`. Any deviation is an error line and exit status 1.

The logs are read twice: first for the history of the weights, and then for the merges. Adjacent intervals are joined
at once, so the memory grows with the incarnations and fragments, and not with the merges.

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
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate, count, islice
from pathlib import Path
from typing import Any

MAGIC = b"DLCOLED1"
HEADER = struct.Struct("<8sQQQQQQQ64s")
ENTRY = struct.Struct("<QQQQ")
LONGEST_LINE_MIB, MOST_NESTING = 64, 64  # of an event
MOST_SHARDS = 1024
MOST_ERRORS = 1000  # Further ones are only counted.
NO_LEDGER = "no ledger file"
ENTRIES_PER_READ = 128
NESTING = dict(zip(b"[{]}", (1, 1, -1, -1), strict=True))
NO_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))
OF_HISTORY = re.compile(rb'"event"\s*:\s*"(?:start|plan|join|leave|init|recover|snapshot)"')
REASONS = ("overwritten", "blended", "carry_limit", "lost", "stale", "nonfinite", "refused", "in_flight", "absent")

Event = dict[str, Any]
Version = tuple[int, int]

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
    "recover": {"fragment": int, "version": VERSION, "from_version": VERSION, "merged_to": [(str, int)]},
    "returned": {"fragment": int, "version": VERSION, "merged_to": [(str, int)]},
    "snapshot": {"versions": [VERSION]},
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
class LedgerFile:
    """One ledger file: one incarnation's own account."""

    path: Path
    learner: str
    incarnation: str
    tokens: int
    fragments: int
    closed: bool
    pid: int
    entries: int

    def discards(self) -> Iterator[tuple[int, int, int, int]]:
        """Gives fragment, from, to and reason. The file is closed in between, since a run can have thousands."""
        for first in range(0, self.entries, ENTRIES_PER_READ):
            with self.path.open("rb", buffering=0) as file:
                file.seek(HEADER.size + first * ENTRY.size)
                raw = file.read(min(ENTRIES_PER_READ, self.entries - first) * ENTRY.size)
            yield from ENTRY.iter_unpack(raw)


def read_ledger(path: Path) -> LedgerFile:
    """Reads the header of one ledger file; raises AuditError if it is not one."""
    with path.open("rb") as file:
        raw = file.read(HEADER.size)
    if len(raw) < HEADER.size:
        raise AuditError(f"{path.name}: {len(raw)} bytes, a ledger file has at least {HEADER.size}")
    magic, incarnation, tokens, fragments, entries, state, pid, _, learner = HEADER.unpack(raw)
    if magic != MAGIC:
        raise AuditError(f"{path.name}: starts with {magic!r}, expected {MAGIC!r}")
    if HEADER.size + entries * ENTRY.size > (size := path.stat().st_size):
        raise AuditError(f"{path.name}: promises {entries} entries but has {size} bytes")
    name = learner.rstrip(b"\0").decode("utf-8", "replace")
    return LedgerFile(path, name, f"{incarnation:016x}", tokens, fragments, state == 1, pid, entries)


def was_begun(path: Path) -> bool:
    """Returns False for the file of a learner that was killed while making it, which has no magic and no tokens."""
    with path.open("rb") as file:
        magic, _, tokens, *_ = HEADER.unpack(file.read(HEADER.size).ljust(HEADER.size, b"\0"))
    return any(magic) or bool(tokens)


def read_ledgers(directory: Path) -> list[LedgerFile]:
    """Reads all ledger files of a folder, sorted by name, without those that were never begun."""
    if not directory.is_dir():
        raise AuditError(f"{directory}: no such directory; give the learners' ledger_dir")
    return [read_ledger(p) for p in sorted(directory.glob("*.ledger")) if was_begun(p)]


def earlier_pieces(path: Path) -> dict[int, Path]:
    """Returns the pieces that a launch has split off its event log by number, such as PATH.part1.gz."""
    name = re.compile(re.escape(path.name) + r"\.part(\d+)(\.gz)?")
    files = sorted(path.parent.glob("*.part*"), reverse=True)
    return {int(found[1]): file for file in files if (found := name.fullmatch(file.name))}


def read_lines(path: Path) -> Iterator[bytes]:
    """Yields the lines of an event log and its earlier pieces. Raises AuditError if they cannot be a log."""
    for number in count(1):
        pieces = earlier_pieces(path)  # A launch may split off another one while these are read.
        if number > len(pieces):
            break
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
    marks = re.sub(rb"\\.", b"", line).translate(None, NO_STRUCTURE).replace(b'""', b"")
    outside_strings = b"".join(marks.split(b'"')[::2])
    return max(accumulate(map(NESTING.__getitem__, outside_strings)), default=0) > MOST_NESTING


class EventFile:
    """An event log that can be read repeatedly. It always ends where it first did, even if the syncer writes on."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._length: int | None = None
        self._piped = list(read_lines(path)) if path.is_fifo() else None

    def outline(self) -> Iterator[Event]:
        """Yields the few events that a History needs. The other lines are not parsed."""
        for where, line in self._lines():
            if OF_HISTORY.search(line) and (event := event_in(line, where) or event_behind_tear(line, where)):
                yield event

    def events(self, notes: list[str]) -> Iterator[Event]:
        """Yields all events.

        A torn line is noted if it is a syncer's last. Any other bad line or a wrong checksum is an AuditError.
        """
        torn = ""
        for where, line in self._lines():
            if torn and b'"start"' not in line:
                raise AuditError(f"{torn}. Lines are missing or damaged there, for example because the disk was full")
            if not (event := event_in(line, where)):
                notes.append(f"{where} is torn and was left out")
                event = event_behind_tear(line, where)
            torn = "" if event else f"{where}: not an event: {line[:60]!r}"
            if event:
                yield event

    def _lines(self) -> Iterator[tuple[str, bytes]]:
        number, lines = 0, read_lines(self._path) if self._piped is None else self._piped
        try:
            for number, line in enumerate(islice(lines, self._length), 1):
                if line.strip():
                    yield f"{self._path.name} line {number}", line.removesuffix(b"\n")
        except OSError as error:
            raise AuditError(f"{self._path}: {error.strerror}; give the syncer's --event-log file") from error
        self._length = number


def read_events(paths: Iterable[Path]) -> tuple[list[Event], list[str]]:
    """Returns the events of all files in order, and notes about torn lines."""
    notes: list[str] = []
    return [event for path in paths for event in EventFile(path).events(notes)], notes


def missing_shards(events: Iterable[Event]) -> list[str]:
    """Returns one sentence for each shard of the syncer whose log is not among these events."""
    seen = {tuple(event["shard"]) for event in events if event["event"] == "start" and "shard" in event}
    counts = sorted({count for _, count in seen if count <= MOST_SHARDS})
    missing = [(index, count) for count in counts for index in range(count) if (index, count) not in seen]
    return [
        f"the event log of shard {index} of {count} is missing; give those of all shards" for index, count in missing
    ]


def event_in(line: bytes, where: str) -> Event | None:
    if (event := parse_event(line)) is None:
        return None
    if not sum_holds(line):
        raise AuditError(f"{where} was changed or damaged: its checksum is another one")
    for name, form in {"t": float, **FIELDS.get(event["event"], {})}.items():
        if name in event and not has_form(event[name], form):
            raise AuditError(f"{where}: '{name}' is not as a syncer writes it: {event[name]!a:.60}")
    return event


def event_behind_tear(line: bytes, where: str) -> Event | None:
    """Parses the event that a syncer has appended to the half line of a killed one."""
    return event_in(line[max(line.rfind(b'{"event"'), 0) :], where)


def has_form(value: Any, form: Any) -> bool:
    """Returns whether a value has this form.

    A form is int (a count), float (finite), str, a tuple of forms, [form] for any number of them, or a dictionary of
    forms, whose fields may be missing.
    """
    if form is int or form is float:
        return 0 <= value < 2**64 if type(value) is int else type(value) is form and math.isfinite(value)
    if form is str:
        return isinstance(value, str) and (value.isascii() or value.encode(errors="replace").decode() == value)
    if isinstance(form, dict):
        return isinstance(value, dict) and all(has_form(value[name], form[name]) for name in form if name in value)
    if isinstance(form, list):
        return isinstance(value, list) and all(has_form(one, form[0]) for one in value)
    return isinstance(value, list) and len(value) == len(form) and all(map(has_form, value, form))


@contextmanager
def fields_required() -> Iterator[None]:
    """Turns a missing field of an event into an AuditError.

    Older logs have fewer fields, so one is missed only where it is needed.
    """
    try:
        yield
    except KeyError as error:
        raise AuditError(f"an event has no field {error}: the log was changed, or is of another version") from error


def sum_holds(line: bytes) -> bool:
    """Returns whether the CRC-32 at the end of a whole line is that of what stands before it. Older logs have none."""
    before, found, rest = line.rpartition(b',"crc":"')
    return not found or rest.rstrip() == b'%08x"}' % zlib.crc32(before)


def distinct(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a key is repeated")
    return fields


def parse_event(line: bytes) -> Event | None:
    try:
        event = json.loads(line, object_pairs_hook=distinct)
    except (ValueError, RecursionError):
        return None
    return event if isinstance(event, dict) and isinstance(event.get("event"), str) else None


def version_of(event: Event, key: str = "version") -> Version:
    epoch, n = event[key]
    return int(epoch), int(n)


@dataclass
class SyncerProcess:
    """Records what one process of a shard began with, and which incarnations joined it."""

    recoveries: dict[int, Event] = field(default_factory=dict)  # by fragment
    joined: set[str] = field(default_factory=set)

    def began_from(self, snapshots: set[tuple[int, Version]]) -> bool:
        return bool(self.recoveries) and all(
            event.get("from") == "storage" and (fragment, version_of(event, "from_version")) in snapshots
            for fragment, event in self.recoveries.items()
        )


class Lineage:
    """Tells the fate of each version of one fragment.

    The versions form a tree, in which each incarnation of the syncer begins a branch at some version.
    """

    def __init__(self, origins: dict[int, tuple[Version, SyncerProcess]], snapshots: set[tuple[int, Version]]) -> None:
        """Builds the tree from the `origins` by epoch. Branch 0 has the merges before the first of them."""
        self._epochs = sorted(origins)
        self._origins = [origins[epoch][0] for epoch in self._epochs]
        self._kept = dict(self._ancestry(len(origins)))
        self._abandoned: dict[int, Version] = {}
        # A crash just after a snapshot also returns to its versions. But no learner outlives going back, and one that
        # outlives a crash may send the same work again.
        processes = [origins[epoch][1] for epoch in self._epochs]
        last_seen = {incarnation: at for at, process in enumerate(processes) for incarnation in process.joined}
        outlived_until = -1
        for at, process in enumerate(processes):
            if outlived_until < at and process.began_from(snapshots):
                for branch, last in self._ancestry(at):
                    self._abandoned[branch] = max(last, self._abandoned.get(branch, last))
            outlived_until = max([outlived_until, *(last_seen[incarnation] for incarnation in process.joined)])

    def fate(self, version: Version) -> str:
        branch = bisect_right(self._epochs, version[0])
        if version <= self._kept.get(branch, (0, 0)):
            return "merged"
        return "abandoned" if version <= self._abandoned.get(branch, (0, 0)) else "void"

    def _ancestry(self, branch: int) -> Iterator[tuple[int, Version]]:
        """Yields the branches that the end of this one descends from, each with its last ancestor version."""
        yield branch, (2**64, 0)
        while branch:
            origin = self._origins[branch - 1]
            branch = min(branch - 1, bisect_right(self._epochs, origin[0]))
            yield branch, origin


class History:
    """Knows which merges the weights contain and who is dead, as is needed before the merges are counted."""

    def __init__(self, events: Iterable[Event]) -> None:
        self.fragments = 0
        self.joined: dict[str, int] = {}  # the incarnations, numbered in the order in which they joined
        self._newest: dict[str, str] = {}  # by learner: its incarnation
        self._left: set[str] = set()
        origins: dict[int, dict[int, tuple[Version, SyncerProcess]]] = defaultdict(dict)
        snapshots: set[tuple[int, Version]] = set()
        process, starts = SyncerProcess(), {}
        for event in events:
            kind = event["event"]
            if kind == "start":
                process, starts[str(event.get("shard"))] = SyncerProcess(), event
            elif kind == "plan":
                self.fragments = len(event["fragments"])
            elif kind == "snapshot":
                snapshots.update((fragment, (epoch, n)) for fragment, (epoch, n) in enumerate(event["versions"]))
            elif kind == "recover":  # The last beginning in an epoch counts.
                process.recoveries[event["fragment"]] = event
                origins[event["fragment"]][version_of(event)[0]] = version_of(event, "from_version"), process
            elif kind == "init" and event.get("from") != "recovered":
                origins[event["fragment"]][version_of(event)[0]] = (0, 0), process
            elif kind == "join":
                process.joined.add(event["incarnation"])
                self._join(event["learner"], event["incarnation"])
            elif kind == "leave":
                self._left.add(event["incarnation"])
        self.missing_shards = missing_shards(starts.values())
        self._lineages = {fragment: Lineage(by_epoch, snapshots) for fragment, by_epoch in origins.items()}

    def _join(self, learner: str, incarnation: str) -> None:
        self._left.discard(incarnation)
        if incarnation not in self.joined:
            self.joined[incarnation], self._newest[learner] = len(self.joined), incarnation

    def fate(self, merge: Event) -> str:
        """Returns "merged" if the newest weights have it, "abandoned" after going back, or "void" after a crash."""
        lineage = self._lineages.get(merge["fragment"])
        return lineage.fate(version_of(merge)) if lineage else "merged"

    def state(self, ledger: LedgerFile) -> str:
        """Returns "closed", "running", or "lost" if the syncer saw it leave unclosed or saw its successor join."""
        own = ledger.incarnation
        replaced = own in self.joined and self._newest.get(ledger.learner, own) != own
        return "closed" if ledger.closed else "lost" if replaced or own in self._left else "running"


class TokenSpans(list[int]):
    """A set of tokens, as the ascending starts and ends of intervals that do not touch."""

    __slots__ = ()

    def add(self, start: int, end: int) -> int:
        """Returns how many of these tokens it had already."""
        if self and self[-1] == start:
            self[-1] = end
            return 0
        low, high = bisect_left(self, start) // 2 * 2, (bisect_right(self, end) + 1) // 2 * 2
        met = self[low:high]
        self[low:high] = min([start, *met]), max([end, *met])
        return sum(min(end, to) - max(start, since) for since, to in zip(met[::2], met[1::2], strict=True))

    def covers(self, start: int, end: int) -> bool:
        at = bisect_right(self, start)
        return at % 2 == 1 and end <= self[at]

    def holes(self) -> list[tuple[int, int]]:
        return [(start, end) for start, end in zip([0, *self[1::2]], self[::2], strict=False) if start < end]


class Errors:
    def __init__(self) -> None:
        self._first: list[str] = []
        self.count = 0

    def add(self, text: str) -> None:
        self.count += 1
        if self.count <= MOST_ERRORS:
            self._first.append(text)

    def texts(self) -> list[str]:
        more = self.count - MOST_ERRORS
        return self._first + ([f"{more} more errors are not shown"] if more > 0 else [])


@dataclass(slots=True)
class Track:
    """The tokens of one incarnation on one fragment."""

    settled: TokenSpans = field(default_factory=TokenSpans)  # These are merged, abandoned or discarded, each only once.
    void: TokenSpans = field(default_factory=TokenSpans)
    explained: TokenSpans = field(default_factory=TokenSpans)  # These are settled, void, or declared as sent.
    next_entry: int = 0  # Earlier entries of the ledger file are booked.
    merged: bool = False


class Account:
    """Books the tokens of one incarnation.

    Its ledger file is read in step with its merges, since discards fill the holes between them.
    """

    def __init__(self, ledger: LedgerFile, errors: Errors) -> None:
        self._ledger, self._errors = ledger, errors
        self._tracks: dict[int, Track] = defaultdict(Track)
        self._sums: Counter[str] = Counter()
        self._entries = enumerate(ledger.discards())
        self._read_to = 0  # the first token of the entry that was read last

    def take(self, fragment: int, start: int, end: int, fate: str, where: str) -> None:
        if fragment not in self._tracks:  # Its discards were passed over, perhaps for the whole log of another shard.
            self._entries, self._read_to = enumerate(self._ledger.discards()), 0
        self._book(fragment, start, end, fate, where)
        self._book_discards_before(end)

    def take_unlogged(self, fragment: int, end: int, fate: str, where: str) -> int:
        """Books the holes before `end`, whose merges a lost host has taken with it. Returns their tokens."""
        if fragment not in self._tracks:
            self._entries, self._read_to = enumerate(self._ledger.discards()), 0
        explained = self._tracks[fragment].explained
        self._book_discards_before(end)
        holes = [(start, min(to, end)) for start, to in [*explained.holes(), (max(explained, default=0), end)]]
        for start, to in (holes := [(start, to) for start, to in holes if start < to]):
            self._book(fragment, start, to, fate, where)
        return sum(to - start for start, to in holes)

    def _book_discards_before(self, end: int) -> None:
        while self._read_to < end and (entry := next(self._entries, None)):
            number, discard = entry
            self._read_to = discard[1]
            if discard[0] in self._tracks:
                self._book_entry(number, *discard)

    def close(self, history: History) -> dict[str, Any]:
        """Books the rest, and returns this incarnation's part of the report, summed over fragments."""
        ledger, sums = self._ledger, self._sums
        fragments, state = ledger.fragments or history.fragments, history.state(ledger)
        for number, discard in enumerate(ledger.discards()):
            self._book_entry(number, *discard)
        for stray in sorted(fragment for fragment in self._tracks if fragment >= fragments):
            self._errors.add(f"learner {ledger.learner}: fragment {stray} is accounted for, but there are {fragments}")
        tail = "abandoned" if sums["abandoned"] else "lost" if state == "lost" else "outstanding"
        for fragment in range(fragments):
            track = self._tracks[fragment]
            for start, end in track.settled.holes():
                if not track.explained.covers(start, end):
                    self._fault(fragment, f"gap [{start}, {end}): {end - start} tokens unaccounted")
                elif state == "running" and not track.void.covers(start, end):
                    sums["in_flight"] += end - start
                else:
                    sums["lost"] += end - start
            sums[tail] += max(0, ledger.tokens - max(track.settled, default=0))
        return {
            "incarnation": ledger.incarnation,
            "tokens": ledger.tokens,
            "pid": ledger.pid,
            "state": state,
            "processed": ledger.tokens * fragments - sums.pop("absent", 0),
            **{key: sums.pop(key, 0) for key in ("merged", "outstanding", "in_flight")},
            "discarded": dict(+sums),
            "fragments_merged": [fragment for fragment in range(fragments) if self._tracks[fragment].merged],
        }

    def _book_entry(self, number: int, fragment: int, start: int, end: int, reason: int) -> None:
        if number >= self._tracks[fragment].next_entry:
            self._tracks[fragment].next_entry = number + 1
            what = REASONS[reason] if reason < len(REASONS) else f"unknown {reason}"
            self._book(fragment, start, end, what, self._ledger.path.name)

    def _book(self, fragment: int, start: int, end: int, what: str, where: str) -> None:
        track, tokens = self._tracks[fragment], self._ledger.tokens
        if start >= end:
            self._fault(fragment, f"empty or reversed interval [{start}, {end}) {what} ({where})")
            return
        track.explained.add(start, end)
        if what == "void":
            track.void.add(start, end)
        elif what != "in_flight":
            self._sums[what] += end - start
            track.merged |= what == "merged"
            if end > tokens:
                self._fault(fragment, f"[{start}, {end}) {what} ({where}) reaches past the {tokens} tokens processed")
            if twice := track.settled.add(start, end):
                self._fault(fragment, f"[{start}, {end}) {what} ({where}) overlaps others: {twice} tokens twice")

    def _fault(self, fragment: int, text: str) -> None:
        self._errors.add(f"learner {self._ledger.learner} ({self._ledger.incarnation}), fragment {fragment}: {text}")


def faults_of(merge: Event, before: Version | None) -> Iterator[str]:
    members, where = merge["members"], f"round {merge.get('round')}, fragment {merge['fragment']}"
    if before and version_of(merge) <= before:
        yield f"fragment {merge['fragment']}: version {merge['version']} follows {list(before)}"
    if not members:
        yield f"{where}: merged without members"
    elif abs((weight := sum(member.get("weight", 1 / len(members)) for member in members)) - 1.0) > 1e-5:
        yield f"{where}: weights add up to {weight:.6f}, not to 1"


def book_merges(
    events: Iterable[Event], history: History, accounts: dict[str, Account], errors: Errors
) -> Counter[str]:
    """Returns the number of merges by their fate, that of "refused" contributions, and the "unlogged" tokens."""
    counts: Counter[str] = Counter()
    newest: dict[int, Version] = {}
    unknown: set[str] = set()
    for event in events:
        counts["refused"] += event["event"] == "refuse"
        is_ahead = event["event"] == "returned" and version_of(event) > newest.get(event["fragment"], (0, 0))
        for incarnation, end in event.get("merged_to", ()) if is_ahead or event["event"] == "recover" else ():
            if account := accounts.get(incarnation):
                fate = history.fate(event if is_ahead else event | {"version": event["from_version"]})
                counts["unlogged"] += account.take_unlogged(event["fragment"], end, fate, "recovered weights")
        if event["event"] != "merge":
            continue
        fragment, fate = event["fragment"], history.fate(event)
        for text in faults_of(event, newest.get(fragment)):
            errors.add(text)
        newest[fragment] = version_of(event)
        counts[fate] += 1
        where = f"round {event.get('round')}, version {event['version']}"
        for member in event["members"]:
            learner, incarnation = member["learner"], member["incarnation"]
            if incarnation in accounts:
                accounts[incarnation].take(fragment, member["from"], member["to"], fate, where)
            elif fate == "merged" and incarnation not in unknown:
                unknown.add(incarnation)
                errors.add(f"learner {learner}: {NO_LEDGER} for its incarnation {incarnation}")
    return counts


def report_of(events: Iterable[Event], history: History, ledgers: list[LedgerFile], notes: list[str]) -> dict[str, Any]:
    errors = Errors()
    for text in history.missing_shards:
        errors.add(text)
    by_incarnation = {ledger.incarnation: ledger for ledger in ledgers}
    accounts = {incarnation: Account(ledger, errors) for incarnation, ledger in by_incarnation.items()}
    counts = book_merges(events, history, accounts, errors)
    if counts["unlogged"]:
        notes.append(f"the log lacks the merges of {counts['unlogged']} tokens, which recovered weights list as theirs")
    total = {"processed": 0, "merged": 0, "outstanding": 0, "in_flight": 0}
    discarded: Counter[str] = Counter()
    learners: dict[str, dict[str, Any]] = {}
    for incarnation, ledger in by_incarnation.items():
        one = accounts.pop(incarnation).close(history)
        for key in total:
            total[key] += one[key]
        discarded.update(one["discarded"])
        learners.setdefault(ledger.learner, {"incarnations": []})["incarnations"].append(one)
    for one_learner in learners.values():
        rows = one_learner["incarnations"]
        rows.sort(key=lambda row: history.joined.get(row["incarnation"], len(history.joined)))
        processed = sum(row["processed"] for row in rows)
        one_learner["merged_fraction"] = sum(row["merged"] for row in rows) / processed if processed else 0.0
        one_learner["fragments_merged"] = len({f for row in rows for f in row["fragments_merged"]})
    accounted = total["merged"] + total["outstanding"] + total["in_flight"] + sum(discarded.values())
    if not errors.count and accounted != total["processed"]:
        errors.add(f"{accounted} tokens accounted for, {total['processed']} processed")
    return {
        "ok": not errors.count,
        "errors": errors.texts(),
        "notes": notes,
        "ledger": {**total, "discarded": dict(discarded)},
        "learners": learners,
        "fragments": history.fragments,
        "rounds": counts["merged"],
        "void_merges": counts["void"] + counts["abandoned"],
        "abandoned_merges": counts["abandoned"],
        "refused": counts["refused"],
    }


@fields_required()
def audit(events: list[Event], ledgers: list[LedgerFile], notes: Iterable[str] = ()) -> dict[str, Any]:
    """Audits a run, and returns a report with ok, errors, ledger (summed over fragments), learners and rounds."""
    return report_of(events, History(events), ledgers, list(notes))


@fields_required()
def audit_files(given: list[Path], ledger_dir: Path | None = None) -> dict[str, Any]:
    """Returns the report of audit() for the command's arguments, without holding the events in memory."""
    logs, folders = inputs_of(given, ledger_dir)
    files = [EventFile(log) for log in logs]
    history = History(event for file in files for event in file.outline())
    ledgers = [one for folder in folders for one in read_ledgers(folder)]
    ledgers.sort(key=lambda one: (one.path.name, one.tokens, one.closed))  # Of two copies, the later one counts.
    notes: list[str] = []
    return report_of((event for file in files for event in file.events(notes)), history, ledgers, notes)


def render(report: dict[str, Any]) -> str:
    """Formats the report as text for a terminal."""
    ledger = report["ledger"]
    lines = [f"ERROR {error}" for error in report["errors"]] + [f"note: {note}" for note in report["notes"]]
    for name, one in sorted(report["learners"].items()):
        states = ", ".join(f"{row['tokens']} tokens ({row['state']})" for row in one["incarnations"])
        lines.append(f"learner {name}: {states}; {one['merged_fraction']:.1%} merged")
    processed = ledger["processed"] or 1
    lines.append(f"{report['rounds']} rounds; {ledger['processed']} tokens summed over {report['fragments']} fragments")
    parts = {"merged": ledger["merged"], "outstanding": ledger["outstanding"], "in_flight": ledger["in_flight"]}
    parts |= ledger["discarded"]
    lines += [f"  {name:<12}{tokens:>14}  {tokens / processed:7.2%}" for name, tokens in parts.items()]
    if abandoned := report["abandoned_merges"]:
        lines.append(f"{abandoned} merges were abandoned when the run went back to a snapshot")
    if void := report["void_merges"] - abandoned:
        lines.append(f"{void} merges are void: a restarted syncer went on from older versions")
    lines.append("exact: the intervals partition every token" if report["ok"] else "NOT exact")
    return "\n".join(lines)


def inputs_of(given: list[Path], ledger_dir: Path | None) -> tuple[list[Path], list[Path]]:
    """Returns the event logs, and where the ledgers are.

    A directory is the --out of a launch, or a copy of its `ledgers`.
    """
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
    return logs, folders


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
        report = audit_files(args.events, args.ledger_dir)
        if args.ledger_dir is None and any(NO_LEDGER in error for error in report["errors"]):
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
