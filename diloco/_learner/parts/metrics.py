"""Named metrics, such as a held-out loss, on their way from the script to the syncer."""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable

from torch import Tensor

from diloco._base.errors import log_warning, name_list
from diloco._base.light import light
from diloco._learner.parts.loss import check_number, scalar

Metric = tuple[str, int, float]  # the name, the run's tokens and the value

_PATIENCE_S = 5.0  # for one delivery
_PAUSE_S = 0.5  # between two deliveries


def send_metrics(syncer: str, incarnation: int, keys: tuple[str, str], metrics: list[Metric]) -> str:
    return light.send_metrics(light.parse_endpoints(syncer)[0], incarnation, metrics, _PATIENCE_S, keys)


class Metrics:
    """Delivers metrics on a thread that runs only while some are waiting.

    Once the learner or the script has ended, it gives up after one more try. `send` returns why metrics were left out,
    and raises ConnectionError if none arrived.
    """

    def __init__(self, learner_id: str, send: Callable[[list[Metric]], str]) -> None:
        self.tokens = 0  # of the run, when the weights last changed. Other learners train on during an evaluation.
        self._learner_id, self._send, self._pid = learner_id, send, os.getpid()
        self._said: set[str] = set()
        self._closed = threading.Event()
        self._lock = threading.RLock()  # It guards the next three, and a signal handler may enter it again.
        self._waiting: dict[str, list[Metric]] = {}  # It keeps every name that was accepted.
        self._thread: threading.Thread | None = None
        self._trouble = ""

    def report(self, name: str, value: float | Tensor) -> None:
        if not isinstance(name, str):
            raise TypeError(f"name: expected a text such as 'eval_loss', got {name!r}")
        check_number("value", value, "the mean")
        if why := self._why_not(name):
            self._drop(f"the metric {name[:200]!r} is not shown: {why}", once_for=why)
            return
        number = float(scalar(value) if isinstance(value, Tensor) else value)
        if not math.isfinite(number):
            self._warn("figure-not-finite", f"the metric {name!r} is {number}", once_for=f"value of {name}")
        with self._lock:
            waiting = self._waiting.setdefault(name, [])
            waiting.append((name, self.tokens, number))
            if len(waiting) > light.RECENT_METRICS:
                del waiting[1:-1:2]
                if self._trouble:
                    self._drop(f"only some values of {name!r} are kept for now: {self._trouble}", once_for="away")
            self._start()
        if self._closed.is_set() and not self._trouble:
            self.close(2 * _PATIENCE_S)

    def close(self, within_s: float) -> float:
        """Returns how long it has waited for the last deliveries."""
        start = time.perf_counter()
        self._closed.set()
        if (thread := self._thread) is not None and thread.is_alive():
            thread.join(min(within_s, 2 * _PATIENCE_S))
        return time.perf_counter() - start

    def _why_not(self, name: str) -> str:
        if os.getpid() != self._pid:
            return "expected the learner's own process, got a forked child"
        if not (name.isprintable() and 0 < len(name.encode()) <= light.LONGEST_METRIC_NAME):
            return f"expected a printable name of 1 to {light.LONGEST_METRIC_NAME} bytes; rename it and others like it"
        if name not in self._waiting and len(self._waiting) >= light.MOST_METRIC_NAMES:
            return f"expected at most {light.MOST_METRIC_NAMES} names, so further ones are left out too; report fewer"
        return ""

    def _start(self) -> None:
        if self._thread is not None:
            return
        self._thread = threading.Thread(target=self._deliver_all, name="diloco-metrics", daemon=False)
        try:
            self._thread.start()
        except RuntimeError:  # An interpreter that is ending starts no thread.
            self._thread = None
            self._deliver(self._batch(), last_try=True)

    def _batch(self) -> list[Metric]:
        return [metric for waiting in self._waiting.values() for metric in waiting]

    def _deliver_all(self) -> None:
        while True:
            with self._lock:
                if not (batch := self._batch()):
                    self._thread = None
                    return
            self._deliver(batch, last_try=self._closed.is_set() or not threading.main_thread().is_alive())
            self._closed.wait(_PAUSE_S)

    def _deliver(self, batch: list[Metric], *, last_try: bool) -> None:
        trouble = ""
        try:
            if why := self._send(batch):
                self._drop(f"some metrics are not shown: {why}", once_for="refused")
        except (OSError, ValueError) as error:  # A key file may have gone.
            trouble = str(error)
        if trouble and last_try:
            text = f"the last values of {name_list(sorted({one[0] for one in batch}))} did not arrive: {trouble}"
            self._drop(text, once_for=text)
        with self._lock:
            self._trouble, done = trouble, set(map(id, batch if last_try or not trouble else ()))
            for waiting in self._waiting.values():
                waiting[:] = [metric for metric in waiting if id(metric) not in done]

    def _drop(self, text: str, *, once_for: str) -> None:
        self._warn("figure-dropped", text, once_for=once_for)

    def _warn(self, code: str, text: str, *, once_for: str) -> None:
        if once_for not in self._said:
            self._said.add(once_for)
            log_warning(code, "[%s] %s", self._learner_id, text)
