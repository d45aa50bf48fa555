"""The connection on which a learner tells the first shard of the syncer what it reads, and asks it for leases."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any, NamedTuple

from diloco._learner.context import LearnerContext
from diloco._native import _C
from diloco._shards import addresses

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
        self._reply: Future[_C.LeaseGrant] | None = None
        self._asked_at = 0.0
        self._closed = self._is_overdue = False

    @property
    def is_free(self) -> bool:
        return self._reply is None

    def ask(self, request: dict[str, Any]) -> None:
        """Returns at once."""
        reply: Future[_C.LeaseGrant] = Future()
        self._reply, self._asked_at = reply, time.monotonic()

        def run() -> None:
            try:
                reply.set_result(self._reply_to(self._whole(request)))
            except Exception as error:
                self._line = None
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
        arrived, is_overdue = self._reply, self._is_overdue
        self._reply, self._is_overdue, self.trouble = None, False, ""
        try:
            return None if is_overdue else arrived.result()
        except ConnectionError as error:
            self.trouble = str(error)
            return None

    def recall(self, learner: LearnerContext) -> _C.LeaseGrant | None:
        """Waits for the run's record of the dataset. A learner that is still receiving the weights gets it too."""
        if learner.native.stats()["state"] in ("training", "joining"):
            self.ask({"recalls": True})
            wait(filter(None, [self._reply]), _RECALL_S)
        reply = self.reply()
        self._is_overdue = not self.is_free
        return reply

    def close(self, last_report: dict[str, Any] | None) -> None:
        """Sends the report if the syncer is within quick reach."""
        is_busy = wait(filter(None, [self._reply]), _LAST_REPORT_S).not_done
        if last_report is not None and self._line is not None and not is_busy:
            with suppress(ConnectionError):
                self._line.ask(self._whole(last_report))
                self._line.reply(_LAST_REPORT_S)
        self._closed, self._line = True, None

    def _whole(self, request: dict[str, Any]) -> dict[str, Any]:
        """A mark whose state does not fit is only slower to reach."""
        marks, room = [], _MOST_STATE_BYTES
        for mark in request.get("marks", ()):
            marks.append(mark if len(mark.state) <= room else mark._replace(state=""))
            room -= len(marks[-1].state)
        return self.dataset | request | {"marks": marks}

    def _reply_to(self, request: dict[str, Any]) -> _C.LeaseGrant:
        if (line := self._line) is not None:
            try:
                return self._exchange(line, request)
            except ConnectionError:  # The connection may be to an earlier life of the syncer.
                if self._is_ending():
                    raise
        self._line = line = _C.LeaseLine(self._address, _CONNECT_S, self._keys, self._incarnation)
        return self._exchange(line, request)

    def _exchange(self, line: _C.LeaseLine, request: dict[str, Any]) -> _C.LeaseGrant:
        line.ask(request)
        deadline = time.monotonic() + _ANSWER_S
        while (reply := line.reply(_SLICE_S)) is None:
            if self._is_ending() or time.monotonic() > deadline:
                raise ConnectionError(f"the syncer at {self._address} does not answer")
        return reply

    def _is_ending(self) -> bool:
        return self._closed or not threading.main_thread().is_alive()
