"""The connection on which a learner tells the first shard of the syncer what it reads, and asks it for leases."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from diloco._base.shard_status import addresses
from diloco._learner.data.courier import Courier
from diloco._learner.data.journal import Journal
from diloco._learner.parts.session import Session
from diloco._model.native import _C

_Answer: TypeAlias = tuple[_C.LeaseGrant, _C.LeaseLine]

_CONNECT_S = 10.0
_ANSWER_S = 30.0  # The weights may fill a slow link.
_LAST_REPORT_S = 1.0
_RECALL_S, _RECALLS = 30.0, 3
_SLICE_S = 0.2
_FADING = 0.95


class LeaseClient:
    """Carries one request at a time. `dataset` has the fields that all requests share."""

    def __init__(self, session: Session, dataset: dict[str, Any]) -> None:
        self.dataset, self.journal = dataset, Journal()
        self.session: Session = weakref.proxy(session)  # A learner that is dropped must close at once.
        self.trouble = ""  # why the last request has failed
        self.round_trip_s = 0.0  # the longest of the recent ones
        self._address, self._keys = addresses(session.syncer)[0], session.keys
        self._incarnation = session.native.incarnation()
        self._connection: _C.LeaseLine | None = None
        self._reply: Future[_Answer] | None = None
        self._courier: Courier | None = None
        self._asked_at = 0.0
        self._reconnects = session.native.stats()["reconnects"]
        self._unsent = session.readers.unsent_reports
        self._unsent.pop(repr(dataset), None)

    def is_connected(self) -> bool:
        """Whether the learner is connected to shard 0. The other shards may be away, as when they move."""
        return self.session.native.standing()[0]

    def next_token(self) -> int:
        """Returns the number of the first token that travels with the coming step's update."""
        _, tokens, _ = self.session.native.standing()
        return tokens + 1

    def is_ready(self) -> bool:
        """Whether it can ask. After an outage it connects anew, because TCP may take long to retry the old request."""
        is_connected, _, reconnects = self.session.native.standing()
        self._incarnation = self.session.native.incarnation()  # new if it has joined again
        if reconnects != self._reconnects:
            self._reconnects, self._reply, self._connection = reconnects, None, None
            self.journal.acknowledge(heard=0)  # It may be a new syncer.
        return self._reply is None and is_connected

    def ask(self, request: dict[str, Any]) -> None:
        """Returns at once. The request has the connection to itself until its reply is taken."""
        reply: Future[_Answer] = Future()
        connection, self._connection, self._reply, self._asked_at = self._connection, None, reply, time.monotonic()

        def is_wanted() -> bool:
            return self._reply is reply and threading.main_thread().is_alive()

        def run() -> None:
            try:
                reply.set_result(self._reply_to(self.dataset | request, connection, is_wanted))
            except Exception as error:
                reply.set_exception(error)

        if not (self._courier and self._courier.offer(run)):
            self._courier = Courier(run)

    def wait(self, patience_s: float) -> None:
        """Waits until the request is that old, but only while the learner is connected."""
        while (reply := self._reply) and not reply.done() and self.is_connected():
            if time.monotonic() > self._asked_at + patience_s:
                return
            wait([reply], 0.1)

    def reply(self) -> _C.LeaseGrant | None:
        """Returns a reply once, if it has come."""
        if self._reply is None or not self._reply.done():
            return None
        arrived, self._reply, self.trouble = self._reply, None, ""
        try:
            grant, self._connection = arrived.result()
        except ConnectionError as error:
            self.trouble = str(error)
            return None
        return grant

    def recall(self, file: str = "") -> _C.LeaseGrant | None:
        """Waits for the run's record of the dataset, or of one file. A learner that is still joining gets it too."""
        for _ in range(_RECALLS):
            if self.is_connected() or self.session.native.stats()["state"] == "joining":
                self.ask({"recalls": True, "file": file})
                wait(filter(None, [self._reply]), _RECALL_S)
                reply, self._reply = self.reply(), None
                if reply:
                    return reply
        return None

    def close(self, last_report: dict[str, Any] | None) -> None:
        """Sends the last report. If that is slow, the learner tries again when it has delivered its work."""
        wait(filter(None, [self._reply]), _LAST_REPORT_S)
        self.reply()
        if self._courier:
            self._courier.offer(None)
        connection, self._connection, self._reply = self._connection, None, None
        if last_report is not None and not (connection and self._report(last_report, connection)):
            self._unsent[repr(self.dataset)] = partial(self._report, last_report, None)

    def _report(self, report: dict[str, Any], connection: _C.LeaseLine | None) -> bool:
        with suppress(ConnectionError):
            connection = connection or _C.LeaseLine(self._address, 2 * _LAST_REPORT_S, self._keys, self._incarnation)
            connection.ask(self.dataset | report | self.journal.report())
            return connection.reply(_LAST_REPORT_S) is not None
        return False

    def _reply_to(
        self, request: dict[str, Any], connection: _C.LeaseLine | None, is_wanted: Callable[[], bool]
    ) -> _Answer:
        if connection is not None:
            try:
                return self._exchange(connection, request, is_wanted)
            except ConnectionError:  # The connection may be to an earlier incarnation of the syncer.
                if not is_wanted():
                    raise
        connection = _C.LeaseLine(self._address, _CONNECT_S, self._keys, self._incarnation)
        return self._exchange(connection, request, is_wanted)

    def _exchange(self, connection: _C.LeaseLine, request: dict[str, Any], is_wanted: Callable[[], bool]) -> _Answer:
        asked_at = time.monotonic()
        if is_wanted():
            connection.ask(request)
        while is_wanted() and time.monotonic() < asked_at + _ANSWER_S:
            if (reply := connection.reply(_SLICE_S)) is not None:
                self.round_trip_s = max(_FADING * self.round_trip_s, time.monotonic() - asked_at)
                return reply, connection
        raise ConnectionError(f"the syncer at {self._address} does not answer")
