"""Reads and writes the supplements at shard 0, as docs/reference/protocol.md describes. It needs no torch.

One piece is under way at a time, which leaves most of a long link to the rounds.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from diloco._base.light import light

_CONNECT_S, _PIECE_S, _FIRST_PAUSE_S, _SLICE_S = 10.0, 120.0, 1.0, 0.2


class _Verb(IntEnum):
    LIST = 0
    GET = 1
    PUT = 2
    REMOVE = 3


class _Outcome(IntEnum):
    DONE = 0
    LATER = 1
    REFUSED = 2
    NOT_WANTED = 3


class NotWantedError(Exception):
    """The syncer has no state directory, or learners beside it write the files."""


class Listed(NamedTuple):
    name: str
    size: int
    stamp: int

    def is_in(self, file: Path) -> bool:
        return file.exists() and light.supplement_stamp(str(file)) == self.stamp


class Line:
    """Raises ConnectionError if another try may succeed, and ValueError if the syncer refuses."""

    def __init__(
        self, syncer: str, keys: tuple[str, str], incarnation: int = 0, gives_up: Callable[[], bool] = bool
    ) -> None:
        self._native = light.SupplementLine(light.parse_endpoints(syncer)[0], _CONNECT_S, keys)
        self._incarnation, self._gives_up = incarnation, gives_up

    def listed(self) -> dict[str, Listed]:
        try:
            rows = map(str.split, self._ask(_Verb.LIST, Listed("", 0, 0))[1].decode().splitlines())
        except NotWantedError:
            return {}
        return {name: Listed(name, int(size), int(stamp)) for name, size, stamp in rows if Path(name).name == name}

    def get(self, file: Listed, target: Path) -> None:
        with target.open("wb") as out:
            for offset in range(0, file.size, light.SUPPLEMENT_PIECE_BYTES):
                out.write(self._ask(_Verb.GET, file._replace(size=file.size - offset), offset)[1])
        if not file.is_in(target):
            raise ConnectionError(f"a learner has replaced {file.name} during its download; try again")

    def put(self, path: Path) -> None:
        """It goes on where an earlier upload ended, and only watches while another learner sends the same file."""
        with path.open("rb") as source:
            file = Listed(path.name, path.stat().st_size, light.supplement_stamp(str(path)))
            if not os.path.samestat(os.fstat(source.fileno()), path.stat()):
                raise ConnectionError(f"another learner has replaced {path}")
            (held, left_out), pause_s = self._ask(_Verb.PUT, file), _FIRST_PAUSE_S
            while held < file.size:
                piece = b"" if left_out else os.pread(source.fileno(), light.SUPPLEMENT_PIECE_BYTES, held)
                self._pause(pause_s if left_out else 0.0)
                held, left_out = self._ask(_Verb.PUT, file, held, piece)
                if piece and left_out:  # The other learner's pieces take longer than the pause.
                    pause_s = min(2 * pause_s, _PIECE_S)

    def remove(self, path: Path) -> None:
        self._ask(_Verb.REMOVE, Listed(path.name, 0, 0))

    def _pause(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until and not self._gives_up():
            time.sleep(_SLICE_S)

    def _ask(self, verb: _Verb, file: Listed, offset: int = 0, piece: bytes = b"") -> tuple[int, bytes]:
        deadline, request = time.monotonic() + _PIECE_S, f"{file.name}\n".encode() + piece
        why, is_open = "it has not answered in time", False
        while time.monotonic() < deadline and not self._gives_up():
            if not is_open:
                self._native.ask(verb, self._incarnation, file.stamp, offset, file.size, request)
            reply = self._native.take(_SLICE_S)
            is_open = reply is None
            match reply:
                case _Outcome.DONE, held, body:
                    return held, body
                case _Outcome.NOT_WANTED, _, _:
                    raise NotWantedError
                case outcome, _, body:
                    why = ascii(body.decode(errors="replace"))[1:-1]
                    if outcome != _Outcome.LATER:
                        raise ValueError(f"at the syncer, {why}")
                    time.sleep(_SLICE_S)
        raise ConnectionError(f"the syncer does not pass the model's files on: {why}")
