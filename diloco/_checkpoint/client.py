"""Reads and writes named objects through a syncer. docs/reference/protocol.md has their names."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import NamedTuple

from diloco._base.errors import with_code
from diloco._base.light import light
from diloco._base.patience import Patience
from diloco._base.safetensors import DTYPES

_SLICE_S = 0.2  # between two looks at Ctrl-C, and between two heartbeats
_RECONNECT_S = 15.0
_MOST_OPEN_WRITES = 3  # The syncer holds less than 4 MiB of requests for a client.


class Request(NamedTuple):
    """Names a range of bytes. `stamp` is the checksum of the weights that are held, or the stamp of a written file."""

    name: str = ""
    offset: int = 0
    size: int = light.TO_THE_END
    stamp: int = 0
    dtype: str = "float32"
    data: bytes = b""


class Reply(NamedTuple):
    outcome: light.Outcome
    id: int
    offset: int
    size: int  # of the whole object
    version: tuple[int, int]  # of weights
    data: bytes


class Client:
    """A connection to one shard, for one thread at a time.

    Its methods raise ConnectionError if a request is refused, or if nothing arrives for `patience_s`. They raise
    ValueError if the syncer cannot use a file. Such an error gives up all open requests.

    Args:
        incarnation: That of the learner which asks.
        while_waiting: It is called several times a second, and may raise.
        resumes: Whether reads go on over a new connection after a cut, as some proxies make them every minute.
    """

    def __init__(
        self,
        address: str,
        keys: tuple[str, str],
        patience_s: float,
        incarnation: int = 0,
        while_waiting: Callable[[], None] = lambda: None,
        *,
        resumes: bool = False,
    ) -> None:
        self._connection = light.Connection(address, patience_s, keys)
        self._keys, self._resumes = keys, resumes
        self._has_answered = False  # over the present connection, since the last error
        self.address, self._patience_s, self._incarnation = address, patience_s, incarnation
        self._while_waiting = while_waiting
        self._open: deque[tuple[int, Request]] = deque()
        self._last_id = self._received = 0
        self._sent_at = time.monotonic()

    def close(self) -> None:
        del self._connection

    def ask(self, request: Request) -> None:
        """Requests a range without waiting. Up to `light.MOST_OPEN_REQUESTS` may be open."""
        self._open.append((self._send(light.Verb.READ, request), request))

    def pieces(self, step_s: float | None = None) -> Iterator[Reply]:
        """Yields the pieces of the oldest open request. For a learner's object, give the time of its steps."""
        number, request = self._open.popleft()
        offset, end = request.offset, request.offset + request.size
        while offset < end:
            try:
                piece = self._reply_to(number, step_s)
            except ConnectionError:
                if not (self._resumes and self._has_answered):
                    raise
                number = self._resume(request._replace(offset=offset, size=end - offset))
                continue
            end = min(end, max(offset, piece.size))
            size, is_held = min(light.PIECE_BYTES, end - offset), piece.outcome is light.Outcome.SKIPPED
            if len(piece.data) < size and request.name.startswith("weights/"):
                width = DTYPES[request.dtype].itemsize
                piece = piece._replace(data=light.unpack_weights(piece.data, width, size // width))
            if (piece.offset, len(piece.data)) != (offset, 0 if is_held and request.stamp else size):
                raise self._give_up(f"expected {size} bytes at {offset}, got {len(piece.data)} at {piece.offset}")
            offset += size
            yield piece

    def stream(self, name: str, step_s: float | None = None) -> Iterator[bytes]:
        """Yields a whole object piece by piece."""
        self.ask(Request(name))
        return (piece.data for piece in self.pieces(step_s))

    def read(self, name: str) -> bytes:
        return b"".join(self.stream(name))

    def write(self, request: Request) -> Reply:
        """Writes one piece of a file. The reply's size says how many bytes the syncer has."""
        return self._reply_to(self._send(light.Verb.WRITE, request))

    def write_all(self, requests: Iterator[Request]) -> Reply:
        """Writes at least one piece, and further ones until the syncer skips one. Returns the last reply.

        Several are under way at once, but only after the first has shown that nobody else sends the same file.
        """
        reply, under_way = self.write(next(requests)), deque[int]()
        while reply.outcome is light.Outcome.DONE and (request := next(requests, None)):
            self._while_waiting()
            under_way.append(self._send(light.Verb.WRITE, request))
            if len(under_way) == _MOST_OPEN_WRITES:
                reply = self._reply_to(under_way.popleft())
        for number in under_way:
            reply = self._reply_to(number)
        return reply

    def remove(self, name: str) -> None:
        self._reply_to(self._send(light.Verb.REMOVE, Request(name)))

    def keep_alive(self) -> None:
        """Shows the syncer that its snapshot is still wanted."""
        if time.monotonic() >= self._sent_at + _SLICE_S:
            self._give_credit()

    def _resume(self, rest: Request) -> int:
        """Connects again, and repeats the rest of a request and all open ones. Returns the number of the first."""
        deadline = time.monotonic() + _RECONNECT_S
        while True:
            self._while_waiting()
            try:
                self._connection = light.Connection(self.address, _RECONNECT_S, self._keys)
                break
            except ConnectionError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(_SLICE_S)
        requests = [rest, *(request for _, request in self._open)]
        self._open, self._received, self._has_answered = deque(), 0, False
        for request in requests:
            self.ask(request)
        return self._open.popleft()[0]

    def _give_credit(self) -> None:
        self._send(light.Verb.CREDIT, Request(offset=self._received))

    def _send(self, verb: light.Verb, request: Request) -> int:
        self._last_id, self._sent_at = self._last_id + 1, time.monotonic()
        self._connection.send(verb, self._last_id, self._incarnation, *request)
        return self._last_id

    def _reply_to(self, number: int, step_s: float | None = None) -> Reply:
        patience = Patience(self._patience_s)
        while patience.lasts(time.monotonic(), self._received, step_s or 0.0):
            self._while_waiting()
            if not (received := self._connection.receive(min(_SLICE_S, patience.limit_s))):
                self.keep_alive()
                continue
            reply, self._has_answered = Reply(*received), True
            if reply.data:
                self._received += len(reply.data)
                self._give_credit()
            if 0 < reply.id < number:  # Its request was given up.
                continue
            if reply.outcome is light.Outcome.FAILED:
                raise self._give_up(f"at the syncer, {_printable(reply.data)}", ValueError)
            if reply.outcome is light.Outcome.REFUSED:
                raise self._give_up(_printable(reply.data))
            return reply
        if step_s is None:
            raise self._give_up(f"no answer within {patience.limit_s:g} s from the syncer at {self.address}")
        raise self._give_up(f"it has sent nothing for {patience.limit_s:g} s")

    def _give_up(self, why: str, kind: type[Exception] = ConnectionError) -> Exception:
        """Cancels the open requests, and returns the error to raise."""
        self._open.clear()
        self._has_answered = False
        self._send(light.Verb.CANCEL, Request())
        return with_code("no-answer", kind(why)) if kind is ConnectionError else kind(why)


def _printable(text: bytes) -> str:
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text.decode(errors="replace"))
