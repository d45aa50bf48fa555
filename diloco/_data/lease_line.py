"""The connection on which a learner asks the first shard of the syncer for leases."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from diloco._learner.context import LearnerContext
from diloco._native import _C
from diloco._shards import addresses

_CONNECT_S = 10.0
_ANSWER_S = 30.0  # The weights may fill a slow link.
_LAST_REPORT_S = 0.5
_SLICE_S = 0.2


class LeaseLine:
    """It carries one request at a time."""

    def __init__(self, learner: LearnerContext) -> None:
        self._address, self._keys = addresses(learner.syncer)[0], learner.keys
        self._incarnation = learner.native.incarnation()
        self._line: _C.LeaseLine | None = None
        self._thread: threading.Thread | None = None
        self._closed = False

    def ask(self, request: dict[str, Any]) -> Future[_C.LeaseGrant]:
        """Returns at once. The result is the reply, or a ConnectionError."""
        reply: Future[_C.LeaseGrant] = Future()

        def run() -> None:
            try:
                reply.set_result(self._reply_to(request))
            except Exception as error:
                self._line = None
                reply.set_exception(error)

        # A daemon thread that returns from native code while the interpreter ends would abort the process.
        self._thread = threading.Thread(target=run, name="diloco-lease", daemon=False)
        self._thread.start()
        return reply

    def close(self, last_report: dict[str, Any]) -> None:
        """Sends the report if the syncer is within quick reach."""
        if self._thread is not None:
            self._thread.join(_LAST_REPORT_S)
            if self._line is not None and not self._thread.is_alive():
                with suppress(ConnectionError):
                    self._line.ask(**last_report)
                    self._line.reply(_LAST_REPORT_S)
        self._closed, self._line = True, None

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
        line.ask(**request)
        deadline = time.monotonic() + _ANSWER_S
        while (reply := line.reply(_SLICE_S)) is None:
            if self._is_ending() or time.monotonic() > deadline:
                raise ConnectionError(f"the syncer at {self._address} does not answer")
        return reply

    def _is_ending(self) -> bool:
        return self._closed or not threading.main_thread().is_alive()
