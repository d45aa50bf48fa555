"""The files of a shard that moves between sites: their copy, the mark in its folder, and its event log.

While another site hosts a shard, the first site's folder of it has the file `hosted.json`. Whoever finds that knows
that the weights beside it are outdated.
"""

from __future__ import annotations

import json
import os
import re
import struct
import zlib
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._base.light import light
from diloco._base.safetensors import read_head
from diloco._C_light import Assignment
from diloco._checkpoint.atomic import replace_text, sync
from diloco._checkpoint.client import Request
from diloco._checkpoint.sources import AtSyncer, connect_for_files, copy_missing, weights_in
from diloco._launcher.state.presence import read_record, write_record

HOSTED_LOG = "events.jsonl"  # in the host's folder of the shard
_MARK, _COPIED = "hosted.json", "hosted-log.json"
_FRAGMENT = re.compile(r"fragment-[\w.-]+\.safetensors", re.ASCII)
_VERSION = re.compile(r"fragment-(\d+)-(\d+)\.(\d+)-\d+\.safetensors", re.ASCII)
_MOST_LOG_BYTES = 256 << 20  # in one copy


def copy_shard(address: str, keys: tuple[str, str], folder: Path, while_waiting: Callable[[], None]) -> None:
    """Copies a parked shard's weights. The manifest comes last, and so commits the copy. Raises OSError."""
    try:
        source = AtSyncer(address, keys, while_waiting)
        fragments = list(filter(_FRAGMENT.fullmatch, source.manifest))
        if not fragments or "manifest.json" not in source.manifest:
            raise ValueError(f"the shard at {address} has stored no weights")
        copy_missing(source, folder, [*fragments, "manifest.json"])
        weights_in(folder)
    except ValueError as error:
        raise OSError(str(error)) from error


def mark(folder: Path, assignment: Assignment) -> None:
    (folder / _COPIED).unlink(missing_ok=True)
    replace_text(folder / _MARK, json.dumps({"term": str(assignment), "site": assignment.site}) + "\n")


def unmark(folder: Path) -> None:
    """Declares the folder's weights current. The manifest before them must not stand in for them after damage."""
    for name in ("manifest.before.json", _MARK, _COPIED):
        (folder / name).unlink(missing_ok=True)
    sync(folder)


def is_marked(folder: Path) -> bool:
    return (folder / _MARK).exists()


def marked(folder: Path) -> Assignment | None:
    """Raises CommandError if the mark is damaged. Without it, the host would not be asked for the weights."""
    try:
        return light.assignment_named(str(read_record(folder / _MARK).get("term"))) if is_marked(folder) else None
    except ValueError:
        text = (
            f"{folder / _MARK} is damaged, and another site has the newest weights of that shard, in hosted/NAME of "
            'its --out. Write {"term": "NAME"} into the file, with the name of that folder, and launch again'
        )
        raise CommandError(coded("start-refused", text), 1) from None


def log_return(folder: Path, log: Path) -> None:
    """Logs which tokens a returned shard's weights contain, since its host may not have logged the last merges."""
    named = filter(None, map(_VERSION.fullmatch, light.stored_objects(folder)[1]))
    files = {(int(one[1]), int(one[2]), int(one[3])): one[0] for one in named}
    newest = {fragment: ([epoch, steps], name) for (fragment, epoch, steps), name in sorted(files.items())}
    lines = b""
    for fragment, (version, name) in newest.items():
        head, start = read_head(folder / name)
        begin, end = head["merged_to"]["data_offsets"]
        with (folder / name).open("rb") as file:
            rows = struct.iter_unpack("<QQ", os.pread(file.fileno(), end - begin, start + begin))
        merged_to = [[f"{incarnation:016x}", token] for incarnation, token in rows]
        event = {"event": "returned", "fragment": fragment, "version": version, "merged_to": merged_to}
        line = json.dumps(event, separators=(",", ":")).encode()[:-1]
        lines += b'%s,"crc":"%08x"}\n' % (line, zlib.crc32(line))
    with log.open("ab") as file:
        file.write(lines)


def read_new_events(address: str, keys: tuple[str, str], folder: Path) -> bytes:
    """Downloads the whole lines that a host has logged since the last append_events(). Raises OSError."""
    copied = read_record(folder / _COPIED).get("bytes", 0)
    try:
        with closing(connect_for_files(address, keys)) as client:
            sizes = {name: int(size) for name, size, _ in map(str.split, client.read("files").decode().splitlines())}
            if (count := min(sizes.get(HOSTED_LOG, 0) - copied, _MOST_LOG_BYTES)) <= 0:
                return b""
            client.ask(Request(f"files/{HOSTED_LOG}", copied, count))
            events = b"".join(piece.data for piece in client.pieces())
    except ValueError as error:
        raise OSError(str(error)) from error
    return events[: events.rfind(b"\n") + 1]


def append_events(events: bytes, folder: Path, log: Path) -> None:
    if events:
        with log.open("ab") as file:
            file.write(events)
        write_record(folder / _COPIED, bytes=read_record(folder / _COPIED).get("bytes", 0) + len(events))
