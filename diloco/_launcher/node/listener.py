"""Listens to the reports of this host's ranks, and ends all of them as soon as one has failed."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from diloco._base.rank_reports import Event, RankReport
from diloco._launcher.core.ranks import RankTracker
from diloco._launcher.node.processes import kill_descendants

_STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_END = b"\0"


class Listener:
    """Reads the ranks' reports. Make it on the main thread. `changed` is called on another, when the ranks have
    begun a loop or finished, or one has failed."""

    def __init__(self, scratch: str, changed: Callable[[RankTracker], None]) -> None:
        self.ranks = RankTracker()
        self.pulses: dict[int, float] = {}  # by process, when it last ran Python
        self.waits = 0  # It grows while a transfer that a rank waits for makes progress.
        self.pipe = os.path.join(scratch, "reports")
        os.mkfifo(self.pipe, 0o600)
        self._source = os.open(self.pipe, os.O_RDWR)
        self._sink = os.open(self.pipe, os.O_WRONLY | os.O_NONBLOCK)
        # A signal's number is then in the pipe before torchrun passes it on, and so before whatever it causes.
        signal.set_wakeup_fd(self._sink)
        self._changed = changed
        self._thread = threading.Thread(target=self._listen, name="diloco-reports", daemon=True)
        self._thread.start()

    def close(self) -> None:
        signal.set_wakeup_fd(-1)
        os.write(self._source, _END)
        self._thread.join()
        os.close(self._sink)

    def _listen(self) -> None:
        with open(self._source, "rb") as source:
            while (first := source.read(1)) != _END:
                if first[0] in _STOPS:
                    self.ranks.take(RankReport(Event.SIGNALLED))
                elif first.isdigit():
                    with suppress(ValueError):
                        self._take(RankReport.of_line(first + source.readline()))

    def _take(self, report: RankReport) -> None:
        ranks = self.ranks
        if report.event is Event.PULSE:
            self.pulses[report.who] = time.monotonic()
            return
        if report.event is Event.WAITS:
            self.waits += 1
            return
        before = ranks.has_looped, ranks.finished, ranks.first_failure
        ranks.take(report)
        if before != (ranks.has_looped, ranks.finished, ranks.first_failure):
            self._changed(ranks)
            if ranks.are_stranded:  # under NCCL they wait inside CUDA, where no handler of SIGTERM runs
                kill_descendants()
