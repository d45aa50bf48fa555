"""What a learner tells its syncer for the dashboard and the status."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from torch import Tensor

from diloco._base.config import launched
from diloco._base.launch import this_launch
from diloco._learner.parts.first_inputs import FirstInputs
from diloco._learner.parts.loss import LossMean
from diloco._learner.parts.metrics import Metrics, send_metrics
from diloco._learner.parts.session import Session
from diloco._model.parameters import Named

_SHORTEST_COMPARISON_S, _LONGEST_COMPARISON_S = 5.0, 30.0


class Telemetry:
    """Reports the loss, the script's metrics and a digest of the first batches. Only rank 0 with a syncer does."""

    def __init__(self, session: Session, model: Named) -> None:
        self._session, self._loss = session, LossMean()
        reports = bool(session.syncer) and session.ranks.rank == 0
        self.first_inputs = FirstInputs(model if reports else ())
        self._digest_step = 0  # the step that has sent the digest, until the next one
        self.metrics: Metrics | None = None
        if reports:
            send = partial(send_metrics, session.syncer, session.native.incarnation(), session.keys)
            self.metrics = Metrics(session.learner_id, send)

    def report_loss(self, loss: float | Tensor) -> None:
        if self.metrics is not None and not self._session.closed and (mean := self._loss.add(loss)) is not None:
            self._session.native.report_loss(mean)

    def report_batches(self, while_waiting: Callable[[], None]) -> None:
        """Sends the digest of the first batches once it is complete. Call it after each step."""
        if self._digest_step:
            self._wait_for_comparison(while_waiting)
        elif self.first_inputs.active and (digest := self.first_inputs.after_step()):
            self._session.native.report_batches(digest)
            self._digest_step = self._session.progress.steps + 1

    def _wait_for_comparison(self, while_waiting: Callable[[], None]) -> None:
        """Lets the other learners of a new launch send their digests, so that a refusal comes in the first steps.

        A learner whose data the run divides does not wait, and a stop ends the wait.
        """
        session, step, self._digest_step = self._session, self._digest_step, 0
        if not launched() or session.readers.attached or session.progress.trained_before:
            return
        learners, deadline = this_launch().learners, time.monotonic() + _comparison_s()
        with suppress(ConnectionError, ValueError):
            while learners > 1 and session.has_global_weights() and (left_s := deadline - time.monotonic()) > 0:
                arrived = sum(one.step >= step for one in session.run_state(left_s).learners.values())
                if arrived >= learners or session.native.asked_to_finish():
                    return
                while_waiting()
                time.sleep(0.05)

    def weights_changed(self) -> None:
        """Dates later metrics at the run's present tokens."""
        if self.metrics is not None:
            self.metrics.tokens = self._session.budget()[0]


def _comparison_s() -> float:
    """Returns how long to wait for the other learners. The longer a script needs to start, the more they differ."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return min(max(_SHORTEST_COMPARISON_S, age_s), _LONGEST_COMPARISON_S)
