"""A learner's copy of the model."""

from __future__ import annotations

import weakref

from diloco._learner.parts.anchors import Anchors
from diloco._learner.parts.session import Session
from diloco._learner.parts.watch import Watch
from diloco._model.parameters import Named, Parameter
from diloco._model.state.state import State
from diloco._model.values.buffers import Buffers
from diloco._model.values.untrained import Untrained
from diloco._model.values.weights import Weights


class Replica:
    """Holds the model's tensors, their anchors and their optimizer state. Make it before the session is opened."""

    def __init__(self, session: Session, model: Named, parameters: list[Parameter], untrained: Untrained) -> None:
        session = weakref.proxy(session)  # A learner that is dropped must close without waiting for the collector.

        def warn(code: str, line: str) -> None:
            session.warn(code, line)

        self.model, self.parameters, self.untrained = model, parameters, untrained
        self.buffers = Buffers(untrained.buffers, warn)
        self.anchors = anchors = Anchors(session, parameters, self.buffers)
        self.weights = Weights(model, parameters, anchors.of_parameters, self.buffers, anchors.of_buffers, warn)
        self.state = State(parameters, self.weights.copies)
        if island := session.ranks.island:
            self.state.foreign = frozenset(spec.name for spec in island.foreign)
        self.watch = Watch(model, parameters)
