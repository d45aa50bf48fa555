"""What a learner tells its syncer for the page and the status."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from torch import Tensor

from diloco._learner.parts.first_inputs import FirstInputs
from diloco._learner.parts.loss import LossMean
from diloco._learner.parts.metrics import Metric, Metrics, send_metrics
from diloco._learner.parts.session import Session
from diloco._model.parameters import Named


class Telemetry:
    """Reports the loss, the script's metrics and a digest of the first batches. Only rank 0 with a syncer does."""

    def __init__(self, session: Session, model: Named) -> None:
        self._session, self._loss = session, LossMean()
        reports = bool(session.syncer) and session.ranks.rank == 0
        self.first_inputs = FirstInputs(model if reports else ())
        self.metrics = Metrics(session.learner_id, self._sender()) if reports else None

    def _sender(self) -> Callable[[list[Metric]], str]:
        return partial(send_metrics, self._session.syncer, self._session.native.incarnation(), self._session.keys)

    def follow_incarnation(self) -> None:
        """Sends later metrics in the name of the session's new native learner."""
        if self.metrics is not None:
            self.metrics.send = self._sender()

    def report_loss(self, loss: float | Tensor) -> None:
        if self.metrics is not None and not self._session.closed and (mean := self._loss.add(loss)) is not None:
            self._session.native.report_loss(mean)

    def report_batches(self) -> None:
        """Sends the digest of the first batches once it is complete. Call it after each step."""
        if self.first_inputs.active and (digest := self.first_inputs.after_step()):
            self._session.native.report_batches(digest)

    def weights_changed(self) -> None:
        """Dates later metrics at the run's present tokens."""
        if self.metrics is not None:
            self.metrics.tokens = self._session.budget()[0]
