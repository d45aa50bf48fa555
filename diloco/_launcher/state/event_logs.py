"""Follows the event logs of a launch: counts what they say was merged, and compresses them piece by piece."""

from __future__ import annotations

import gzip
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from diloco._checkpoint.atomic import replacing
from diloco.audit import earlier_pieces, parse_event

PIECE_BYTES = 256 << 20
_IN_HEAD = ("start", "epoch", "merge")  # the next syncer and the next launch ask for the last of these


class EventLog:
    """Reads and rotates a shard's event log, on one thread at a time. The syncer reopens a renamed log."""

    def __init__(self, path: Path, piece_bytes: int = PIECE_BYTES) -> None:
        self.rounds = self.merged_tokens = 0  # from now on; the tokens are summed over fragments
        self._path, self._piece_bytes = path, piece_bytes
        self._reading, self._offset = path, path.stat().st_size if path.exists() else 0
        self._merged_to: dict[tuple[str, int], int] = {}
        self._head: dict[str, bytes] = {}

    def read(self) -> None:
        if self._reading != self._path and self._path.exists():
            self._read_on()
            self._reading, self._offset = self._path, 0
        self._read_on()

    def maintain(self) -> None:
        """Reads new events, and rotates the log. OSError leaves every line in some file."""
        self.read()
        if self._reading != self._path:
            return
        pieces = earlier_pieces(self._path)
        for piece in pieces.values():
            if piece.suffix != ".gz":
                _compress(piece)
        if self._offset >= self._piece_bytes and len(self._head) == len(_IN_HEAD):
            Path(f"{self._path}.head").write_bytes(b"".join(self._head[kind] for kind in _IN_HEAD))
            self._reading = self._path.rename(f"{self._path}.part{max(pieces, default=0) + 1}")

    def _read_on(self) -> None:
        with self._reading.open("rb") as file:
            file.seek(self._offset)
            while (line := file.readline()).endswith(b"\n"):
                self._offset += len(line)
                self._take(line)

    def _take(self, line: bytes) -> None:
        event = parse_event(line)
        if event and event["event"] == "returned":  # Its host may not have logged the last merges.
            known = {incarnation for incarnation, _ in self._merged_to}
            for incarnation, end in (row for row in event["merged_to"] if row[0] in known):
                self._count((incarnation, event["fragment"]), 0, end)
        if event is None or event["event"] not in _IN_HEAD:
            return
        self._head[event["event"]] = line
        self.rounds += event["event"] == "merge"
        for member in event.get("members", ()):  # what a killed syncer had not published is merged again
            self._count((member["incarnation"], event["fragment"]), member["from"], member["to"])

    def _count(self, key: tuple[str, int], start: int, end: int) -> None:
        before = max(start, self._merged_to.get(key, 0))
        self._merged_to[key] = max(before, end)
        self.merged_tokens += self._merged_to[key] - before


def _compress(piece: Path) -> None:
    for draft in piece.parent.glob(f"{piece.name}.gz.tmp.*"):  # of a launcher that was killed
        draft.unlink()
    with (
        replacing(Path(f"{piece}.gz")) as draft,
        piece.open("rb") as source,
        draft.open("wb") as target,
        gzip.GzipFile(piece.name, "wb", 6, target) as packed,
    ):
        shutil.copyfileobj(source, packed)
    piece.unlink()


@contextmanager
def maintained(logs: list[EventLog], every_s: float = 30.0) -> Iterator[None]:
    """Maintains the logs in a thread, and then reads them to their end. The syncer reports a full disk."""

    def maintain() -> None:
        while not stop.wait(every_s):
            for log in logs:
                with suppress(OSError):
                    log.maintain()

    stop, thread = threading.Event(), threading.Thread(target=maintain, name="event logs", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    for log in logs:
        with suppress(OSError):
            log.read()
