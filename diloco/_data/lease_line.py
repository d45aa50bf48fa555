"""The connection on which a learner tells the first shard of the syncer what it reads, and asks it for leases."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from diloco._learner.context import LearnerContext
from diloco._native import _C
from diloco._shards import addresses

_Answer: TypeAlias = tuple[_C.LeaseGrant, _C.LeaseLine]

_CONNECT_S = 10.0
_ANSWER_S = 30.0  # The weights may fill a slow link.
_LAST_REPORT_S = 1.0
_RECALL_S = 30.0
_MOST_STATE_BYTES = 512 << 10  # of one request
_SLICE_S = 0.2


class Mark(NamedTuple):
    """How far a file or a share has come, as in wire/lease_messages.h."""

    at: int = 0
    epoch: int = 0
    taken: int = 0
    state: str = ""
    learner: str = ""


def is_connected(learner: LearnerContext) -> bool:
    return bool(learner.native.stats()["state"] == "training")


class LeaseLine:
    """It carries one request at a time. `dataset` has the fields that all requests share."""

    def __init__(self, learner: LearnerContext, dataset: dict[str, Any]) -> None:
        self.dataset = dataset
        self.trouble = ""  # why the last request has failed
        self._address, self._keys = addresses(learner.syncer)[0], learner.keys
        self._incarnation = learner.native.incarnation()
        self._line: _C.LeaseLine | None = None
        self._reply: Future[_Answer] | None = None
        self._asked_at = 0.0
        self._reconnects = learner.native.stats()["reconnects"]
        self._unsent = learner.unsent_reports
        self._unsent.pop(repr(dataset), None)

    def is_ready(self, learner: LearnerContext) -> bool:
        """Whether it can ask. After an outage it connects anew, because TCP may take long to retry the old request."""
        stats, self._incarnation = learner.native.stats(), learner.native.incarnation()  # new if it has joined again
        if stats["reconnects"] != self._reconnects:
            self._reconnects, self._reply, self._line = stats["reconnects"], None, None
        return self._reply is None and stats["state"] == "training"

    def ask(self, request: dict[str, Any]) -> None:
        """Returns at once. The request has the connection to itself until its reply is taken."""
        reply: Future[_Answer] = Future()
        line, self._line, self._reply, self._asked_at = self._line, None, reply, time.monotonic()

        def is_wanted() -> bool:
            return self._reply is reply and threading.main_thread().is_alive()

        def run() -> None:
            try:
                reply.set_result(self._reply_to(self._whole(request), line, is_wanted))
            except Exception as error:
                reply.set_exception(error)

        # A daemon thread that returns from native code while the interpreter ends would abort the process.
        threading.Thread(target=run, name="diloco-lease", daemon=False).start()

    def wait(self, learner: LearnerContext, patience_s: float) -> None:
        """Waits until the request is that old, but only while the learner is connected."""
        while (reply := self._reply) and not reply.done() and is_connected(learner):
            if time.monotonic() > self._asked_at + patience_s:
                return
            wait([reply], 0.1)

    def reply(self) -> _C.LeaseGrant | None:
        """Returns a reply once, if it has come."""
        if self._reply is None or not self._reply.done():
            return None
        arrived, self._reply, self.trouble = self._reply, None, ""
        try:
            grant, self._line = arrived.result()
        except ConnectionError as error:
            self.trouble = str(error)
            return None
        return grant

    def recall(self, learner: LearnerContext) -> _C.LeaseGrant | None:
        """Waits for the run's record of the dataset. A learner that is still receiving the weights gets it too."""
        if learner.native.stats()["state"] in ("training", "joining"):
            self.ask({"recalls": True})
            wait(filter(None, [self._reply]), _RECALL_S)
        reply, self._reply = self.reply(), None
        return reply

    def close(self, last_report: dict[str, Any] | None) -> None:
        """If the report does not arrive soon, the learner tries once more when it has delivered its work."""
        wait(filter(None, [self._reply]), _LAST_REPORT_S)
        self.reply()
        line, self._line, self._reply = self._line, None, None
        if last_report is not None and not (line and self._report(last_report, line)):
            self._unsent[repr(self.dataset)] = partial(self._report, last_report, None)

    def _report(self, report: dict[str, Any], line: _C.LeaseLine | None) -> bool:
        with suppress(ConnectionError):
            line = line or _C.LeaseLine(self._address, 2 * _LAST_REPORT_S, self._keys, self._incarnation)
            line.ask(self._whole(report))
            return line.reply(_LAST_REPORT_S) is not None
        return False

    def _whole(self, request: dict[str, Any]) -> dict[str, Any]:
        """A mark whose state does not fit is only slower to reach."""
        marks, room = [], _MOST_STATE_BYTES
        for mark in request.get("marks", ()):
            marks.append(mark if len(mark.state) <= room else mark._replace(state=""))
            room -= len(marks[-1].state)
        return self.dataset | request | {"marks": marks}

    def _reply_to(self, request: dict[str, Any], line: _C.LeaseLine | None, is_wanted: Callable[[], bool]) -> _Answer:
        if line is not None:
            try:
                return self._exchange(line, request, is_wanted)
            except ConnectionError:  # The connection may be to an earlier life of the syncer.
                if not is_wanted():
                    raise
        line = _C.LeaseLine(self._address, _CONNECT_S, self._keys, self._incarnation)
        return self._exchange(line, request, is_wanted)

    def _exchange(self, line: _C.LeaseLine, request: dict[str, Any], is_wanted: Callable[[], bool]) -> _Answer:
        deadline = time.monotonic() + _ANSWER_S
        if is_wanted():
            line.ask(request)
        while is_wanted() and time.monotonic() < deadline:
            if (reply := line.reply(_SLICE_S)) is not None:
                return reply, line
        raise ConnectionError(f"the syncer at {self._address} does not answer")
