"""The state of one life of a learner, which stepping, closing, saving and recovery all work on."""

from __future__ import annotations

import logging
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor

from diloco import _shards
from diloco._dist.dtensor import whole
from diloco._errors import code_of, log_warning, logger
from diloco._forms.courier import Courier
from diloco._forms.line import Line
from diloco._learner.figures import Figure, Figures, send_figures
from diloco._learner.first_inputs import FirstInputs
from diloco._learner.loss import LossMean
from diloco._learner.timing import Timing
from diloco._learner.watch import Watch
from diloco._native import _C
from diloco._run_directory import of_this_learner
from diloco._values.buffers import Buffer, Buffers
from diloco._values.untrained import Untrained
from diloco._values.weights import Weights
from diloco.config import launched
from diloco.island import Island
from diloco.parameters import Named, Parameter
from diloco.recovery.state import State

_T = TypeVar("_T")
_LACKS_BUFFERS = "refused-buffers"
_STEPS_KEPT = 1 << 12  # whose token counts a saved state can name


class Reader(Protocol):
    """A source of samples that the run follows."""

    def after_step(self) -> None: ...
    def close(self) -> None: ...


class Counters:
    """Of the lives before this one."""

    def __init__(self) -> None:
        self.steps = self.tokens = 0
        # What the syncer says of this learner's id: tokens summed over fragments, as a status has them.
        self.merged = self.processed = 0


@dataclass
class Crossed:
    """The step boundaries that this rank has passed in this life, its own tokens, and the thread of the last one."""

    steps: int = 0
    tokens: int = 0
    thread: int = 0


class LearnerContext:
    """`connect` makes the native learner, once the model has been looked at."""

    def __init__(
        self,
        model: Named,
        parameters: list[Parameter],
        untrained: Untrained,
        timing: Timing,
        connect: Callable[[], _C.Learner],
        *,
        island: Island | None = None,
        syncer: str = "",
        keys: tuple[str, str] = ("", ""),
    ) -> None:
        self.parameters, self.timing, self.island, self.syncer, self.keys = parameters, timing, island, syncer, keys
        self.rank, self.ranks = (island.rank, island.ranks) if island else (0, 1)
        me = weakref.proxy(self)  # a learner that is dropped must close at once, without waiting for the collector
        self.model, self.untrained = model, untrained
        self.buffers = Buffers(untrained.buffers, lambda code, line: me.warn(code, line))
        # The native learner has the first parameters, then the buffers, then added parameters or other stages' tensors.
        self._first_buffer = len(parameters)
        self.weights = Weights(
            model,
            parameters,
            lambda: me.anchors(),
            self.buffers,
            lambda: me.buffer_anchors(),
            lambda code, line: me.warn(code, line),
        )
        self.state = State(parameters, self.weights.copies)
        self.state.foreign = frozenset(spec.name for spec in island.foreign) if island else frozenset()
        self.watch = Watch(model, parameters)
        self.first_inputs = FirstInputs(model if syncer and self.rank == 0 else ())
        self.before = Counters()
        self.trained_before = 0  # tokens of this id's earlier lives, if they are known
        self.readers: dict[Hashable, Reader] = {}
        self.unsent_reports: dict[str, Callable[[], object]] = {}  # of closed readers, by dataset
        self.began_without_record = False  # whether the run knew no dataset when the first reader came
        self.described: dict[str, str] = {}  # what loaders and schedulers add to the script's description
        self._loss = LossMean()
        self.recent: deque[int] = deque(maxlen=_STEPS_KEPT)  # token counts of the last steps
        self.steps = 0  # begun in this life
        self.closed = False  # also in a forked child, where it cannot be used
        self.pid = os.getpid()
        self.crossed = Crossed()
        self.rejoin: Callable[[LearnerContext, ValueError], None] | None = None  # with stand-ins for the run's buffers
        self.native = connect()
        self.learner_id = self.native.learner_id() if syncer else ""  # in collective mode the rank names it
        self.figures: Figures | None = None
        if syncer and self.rank == 0:
            self.figures = Figures(self.learner_id, self._figure_sender())
        self.courier: Courier | None = None
        if syncer and (launched() or of_this_learner()):
            self.courier = Courier(self.learner_id, partial(Line, syncer, keys, self.native.incarnation()))

    def _figure_sender(self) -> Callable[[list[Figure]], str]:
        return partial(send_figures, self.syncer, self.native.incarnation(), self.keys)

    # ---- calls in which a syncer that has come up late may refuse the learner ----

    def join(self, timeout_s: float) -> bool:
        """Adopts what has arrived, and returns whether that is all of the global weights."""
        try:
            return self.native.join(timeout_s, self.write_log)
        except ValueError as refusal:
            self._rejoin_or_raise(refusal)
            return self.join(timeout_s)

    def boundary(
        self, tokens: int, lr: float, while_held: Callable[[], None]
    ) -> tuple[int, list[int], bool, int, float, float]:
        try:
            done = self.native.boundary(tokens, lr, while_held)
        except ValueError as refusal:
            self._rejoin_or_raise(refusal)
            done = self.boundary(tokens, lr, while_held)
            return self.native.stats()["adoptions"], *done[1:]
        self.crossed.steps += 1
        self.crossed.tokens += tokens
        self.crossed.thread = threading.get_ident()
        return done

    def _may_rejoin(self) -> bool:
        """It would lose the trained weights that it holds from an earlier syncer."""
        return self.rejoin is not None and not self.native.stats()["adoptions"]

    def _rejoin_or_raise(self, refusal: ValueError) -> None:
        if not (self.rejoin and code_of(refusal) == _LACKS_BUFFERS and self._may_rejoin()):
            raise refusal
        self.rejoin(self, refusal)

    def use(self, native: _C.Learner, island: Island | None) -> None:
        """They replace the refused ones, and have the buffers that `untrained` has now."""
        self.native, self.island = native, island
        self.buffers.replace(self.untrained.buffers)
        if self.figures is not None:
            self.figures.send = self._figure_sender()
        if self.courier is not None:
            self.courier.connect = partial(Line, self.syncer, self.keys, native.incarnation())

    # ---- what differs in collective mode ----

    def budget(self) -> tuple[int, int]:
        return self.native.budget()

    def report_loss(self, loss: float | Tensor) -> None:
        if self.syncer and self.rank == 0 and not self.closed and (mean := self._loss.add(loss)) is not None:
            self.native.report_loss(mean)

    def date_figures(self) -> None:
        """The weights may have changed, so later figures belong to the run's present tokens."""
        if self.figures is not None:
            self.figures.tokens = self.budget()[0]

    def ever_adopted(self) -> bool:
        """Whether the anchors are global weights, which they remain while the syncer is away."""
        stats = self.native.stats()
        if self.rank > 0:  # only rank 0 knows the versions
            return bool(stats["adoptions"])
        return bool(stats["versions"]) and all(epoch > 0 for epoch, _ in stats["versions"])

    def native_beyond_run(self) -> set[int]:
        return set(self.native.beyond_run())

    def cannot_grow(self) -> str:
        """ "" or why."""
        if "," in self.syncer:
            return "a run with several syncer shards cannot add parameters"
        return "the ranks of an island cannot add parameters" if self.island is not None else ""

    def waited_s(self, stats: dict[str, Any]) -> float:
        return float(stats["hold_s"] + stats["rank_waits_s"])

    def deliver(self, within_s: float, stays: bool) -> bool:
        """Sends the rest of the work. False if it could not: on another thread, or without the other ranks."""
        if self.island is not None and self.island.split is not None:
            self.island.split.outlive_group(self.native, self.island.talk)
        # The other ranks of an island hear of a refusal only in a step.
        is_stepper = self.island is None and self.crossed.thread == threading.get_ident()
        if is_stepper and self._may_rejoin() and f"[{_LACKS_BUFFERS}]" in self.native.refusal():
            within_s /= 2
            self.join(within_s)
        return self.native.finish(within_s, self.write_log, stays)

    # ---- the global weights ----

    def has_global_weights(self) -> bool:
        stats = self.native.stats()
        return stats["state"] == "training" and all(epoch > 0 for epoch, _ in stats["versions"])

    def parameters_among(self, native: Iterable[int]) -> list[int]:
        """The indices in `parameters` for those of the native learner."""
        first, buffers = self._first_buffer, len(self.buffers.all)
        indices = (at if at < first else at - buffers for at in native if not first <= at < first + buffers)
        return [index for index in indices if index < len(self.parameters)]

    def beyond_run(self) -> set[int]:
        return set(self.parameters_among(self.native_beyond_run()))

    def buffer_anchors(self) -> Iterator[tuple[Buffer, Tensor]]:
        """Of the buffers that the run has."""
        own, active = self.native_beyond_run() if self.buffers.all else set(), set(self.buffers.active)
        for index, buffer in enumerate(self.buffers.all, self._first_buffer):
            if index not in own and buffer in active:
                yield buffer, self.native.anchor(index, buffer.mirror)

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """Around calls outside a step in which the native learner may stage or adopt."""
        self.buffers.read()
        try:
            yield
        finally:
            self.buffers.write()
        self.date_figures()

    def anchor(self, index: int) -> Tensor:
        """Of the parameter with this index, in float32 on the CPU."""
        native = index if index < self._first_buffer else index + len(self.buffers.all)
        return self.native.anchor(native, self.parameters[index].real)

    def anchors(self) -> Iterator[tuple[Parameter, Tensor]]:
        """The global weights in float32. Parameters that only this learner trains have none."""
        own = self.beyond_run()
        for index, parameter in enumerate(self.parameters):
            if index not in own:
                yield parameter, self.anchor(index)

    def named_anchors(self) -> Iterator[tuple[str, Tensor]]:
        """Of the parameters and of all buffers, in the form in which they travel."""
        for parameter, values in self.anchors():
            yield parameter.name, values
        for index, buffer in enumerate(self.buffers.all, self._first_buffer):
            yield buffer.name, self.native.anchor(index, buffer.mirror)

    def anchor_state_dict(
        self, *, aliases: bool = True, full: bool = False, buffers: bool = False
    ) -> dict[str, Tensor]:
        once: dict[str, Tensor] = {}
        others: dict[str, Sequence[str]] = {parameter.name: parameter.aliases for parameter in self.parameters}
        for index, parameter in enumerate(self.parameters):
            values = parameter.as_parameter(self.anchor(index))
            once[parameter.name] = whole(values) if full else values
        for buffer, numbers in self.buffer_anchors() if buffers else ():
            values, others[buffer.name] = buffer.as_in_model(numbers), buffer.aliases
            once[buffer.name] = whole(values) if full else values
        if full and self.island is not None:
            once = self.island.of_all_stages(once)
            others |= {spec.name: spec.aliases for spec in (*self.island.foreign, *self.island.foreign_buffers)}
        return {name: values for first, values in once.items() for name in (first, *(others[first] if aliases else ()))}

    @torch.no_grad()
    def fill(self) -> None:
        """Memory that had no values (to_empty() after the meta device) may hold NaN; NaN - NaN is no displacement."""
        for index, parameter in enumerate(self.parameters):
            values = parameter.real.detach()
            if values.numel() and not torch.stack(values.aminmax()).isfinite().all():  # no copy of its size
                parameter.real.copy_(self.anchor(index))

    # ---- the other ranks, and the syncer ----

    def of_leader(self, value: Callable[[], _T]) -> _T:
        """What rank 0 makes of it, on all ranks of an island, which call this together."""
        if self.island is None:
            return value()
        found: _T = self.island.from_leader(value() if self.rank == 0 else None)
        return found

    def gather(self, value: _T) -> list[_T]:
        """The values of all ranks, which call this together."""
        return self.island.gather(value) if self.island else [value]

    def on_all_ranks(self, holds: list[bool]) -> list[bool]:
        """One by one whether it holds on every rank of an island; they call this together."""
        return [all(each) for each in zip(*self.gather(holds), strict=True)]

    def status(self, timeout_s: float = 5.0) -> dict[str, Any]:
        return _shards.joined(_shards.ask(self.syncer, timeout_s, self.keys, need_all=True))

    # ---- this process ----

    def total_steps(self) -> int:
        """With the one under way, which an island's rank that waits for the others has not told its core yet."""
        return self.steps + self.before.steps

    def counts(self) -> dict[str, Any]:
        stats = self.native.stats()
        self.write_log()
        totals = {
            "total_steps": stats["steps"] + self.before.steps,
            "total_tokens": stats["tokens"] + self.before.tokens,
        }
        return stats | totals | self.timing.stats(stats, self.waited_s(stats))

    def check_process(self) -> None:
        if os.getpid() != self.pid:
            raise RuntimeError(
                f"learner '{self.learner_id}' belongs to process {self.pid} and cannot be used in its child "
                f"{os.getpid()}: threads and sockets do not survive fork(); make a learner in the child, or leave it "
                "to the parent"
            )

    def warn(self, code: str, line: str) -> None:
        log_warning(code, "[%s] %s", self.learner_id, line)

    def write_log(self) -> None:
        for level, line in self.native.take_log():
            logger.log(getattr(logging, level), "[%s] %s", self.learner_id, line)
