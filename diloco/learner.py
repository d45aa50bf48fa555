"""diloco.Learner: takes part in a run from any training loop. DiLoCoOptimizer is built on it."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from diloco._base.arguments import path, seconds, token_count
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._learner.eager import eager
from diloco._learner.joining import join
from diloco._learner.options import LearnerOptions, Selection, select, takes_options
from diloco._learner.parts.goodput import goodput
from diloco._learner.recovery.positions import Loader, with_positions
from diloco._learner.runtime import Drained, Runtime, StepResult
from diloco._learner.saving import copy_of_state
from diloco._loop.seeds import seeds_of_process
from diloco._model.optim.scaling import NEUTRAL
from diloco._model.overlap import refuse_overlap
from diloco._model.parameters import Named, collect, repeatable
from diloco._model.state.state import Recovery, Stateful
from diloco._model.values.masters import Masters

__all__ = ["Drained", "Learner", "StepResult"]

_FLUSH_S = 5.0


class Learner:
    """One learner of a run, for loops without an optimizer object. `DiLoCoOptimizer` is built on it.

    The constructor connects to the syncer and loads the global weights. Use a learner from one thread only.

    Args:
        named_parameters: The model, or pairs of name and tensor. Trainable floating-point and complex tensors are
            synchronised, and so are the persistent buffers of a model.
        syncer: The syncer's "host:port", or the comma-separated addresses of all its shards in order. The default is
            `DILOCO_SYNCER`. Without either, the learner connects to nothing and trains alone.
        **options: The arguments below, and any setting (docs/reference/settings.md). A setting must equal the syncer's,
            or the learner is refused.

    Keyword Args:
        learner_id: A name of at most 64 bytes that is unique in the run. The default is `DILOCO_LEARNER_ID`, then under
            torchrun a name that survives a restart, and otherwise a random one.
        run_id: Must equal the syncer's `run_id`, if that is set. The default is `DILOCO_RUN_ID`.
        ledger_dir: The directory for this learner's token ledger, which `diloco audit` reads. The default is
            `DILOCO_LEDGER_DIR`, and otherwise no ledger file is written.
        key_file: This learner's `.secret` file from `diloco keygen`. The default is `DILOCO_KEY_FILE`.
        syncer_key_file: The syncer's `.public` file. The default is `DILOCO_SYNCER_KEY_FILE`.
        give_up_after_s: Raises ConnectionError after this long without a syncer. The default, 0, never gives up.
        join_timeout_s: How long the constructor waits for the global weights. It does not wait for an unreachable
            syncer. With None, a launched learner waits until it has them, one that brings the first weights waits while
            it uploads them, and any other waits for 10 s.
        island: The process group, or one dimension of a device mesh, whose ranks form this learner. They create, step
            and close it together. The default is the default process group. False makes this process a learner by
            itself.
        split_replicas: Whether the DDP ranks of one host split the transfers and the host memory among them
            (docs/guides/islands.md). The default is False. With None, launched ones do if that saves 8 GB or more.
        device_kernels: Whether a GPU encodes and decodes its parameters itself, where diloco's kernels are built
            (docs/reference/gpus.md). The default is True. False leaves that to the CPU, and does not pin the anchors.
        masters: The optimizer's master weights (docs/reference/optimizers.md). A mapping from parameters or names to
            masters synchronises the masters in their own precision. A function from a parameter to its master or None
            suits masters that are created later or exist on some ranks only.
        local_buffers: Names or patterns, such as `["*.running_*"]`, of buffers and untrained parameters that each
            learner keeps to itself, or True for all buffers. The export lacks them. Give every learner the same. Other
            floating-point buffers become the weighted mean of the learners' values, and integer and boolean ones those
            of the heaviest contribution that changed them. Attention masks are recognised by their pattern and stored
            once. Buffers of a module that only another optimizer trains stay local, and those of a quantised layer
            count as frozen.

    Raises:
        ValueError: An option is invalid, or the syncer refuses the learner.
        TypeError: An option is unknown.
        ConnectionError: `give_up_after_s` has passed.
    """

    @takes_options
    def __init__(self, named_parameters: Named | Selection, syncer: str | None = None, **options: Any) -> None:
        given = LearnerOptions.of(syncer, options)
        selection = select(named_parameters, given.masters)
        runtime = join(selection, given, has_optimizer=named_parameters is selection)
        self._begin(runtime, selection, named_parameters, given.masters)

    def _begin(self, runtime: Runtime, selection: Selection, given: Named | Selection, masters: Masters) -> None:
        self._runtime = runtime
        if given is not selection:  # else its optimizer attaches itself
            runtime.replica.weights.attach(None, masters)
            runtime.find_optimizers()
            seeds_of_process().release()

    @property
    def learner_id(self) -> str:
        """The name of this learner in the run."""
        return self._runtime.session.learner_id

    @property
    def rank(self) -> int:
        """The rank of this process in its island."""
        return self._runtime.session.ranks.rank

    @property
    def ranks(self) -> int:
        """The number of processes in the island."""
        return self._runtime.session.ranks.size

    @property
    def closed(self) -> bool:
        """Whether the learner has left the run. It counts as closed in a forked child."""
        return self._runtime.session.closed

    @property
    def incarnation(self) -> str:
        """16 hex digits that change at every restart, and are the same on all ranks of an island."""
        return f"{self._runtime.session.native.incarnation():016x}"

    @property
    def max_tokens(self) -> int:
        """The run's token budget. It is 0 if there is none, or if the syncer has not been reached yet."""
        return self._runtime.session.budget()[1]

    @property
    def progress(self) -> float:
        """The share of `max_tokens` that all learners together have spent, from 0 to 1.

        It is 0 without a budget and never decreases, so it stands still while lost work is made up for. Between two
        steps it is the same on all ranks of an island.
        """
        tokens, budget = self._runtime.scheduled_tokens()
        if budget:
            self._runtime.starting_over.note_reading()
        return min(1.0, tokens / budget) if budget else 0.0

    @property
    def finished(self) -> bool:
        """Whether the budget is spent. Then leave the loop and call `close(finish=True)`."""
        return self._runtime.closing.budget_is_spent()

    def recover(
        self,
        optimizer: Optimizer | None = None,
        *,
        data: Loader | Sequence[Loader] = (),
        shared: Mapping[str, Stateful] | None = None,
        own: Mapping[str, Stateful] | None = None,
        snapshot: str | os.PathLike[str] | None = None,
        patience_s: float | None = None,
    ) -> Recovery:
        """Continues the data, and restores the optimizer state from a snapshot or from a running learner, the donor.

        Call it on every learner before the first step, and on all ranks of an island. It also lets this learner serve
        as a donor and appear in snapshots. In a new run it returns at once. Otherwise it waits while the donor copies
        about one fragment's worth of state per step. Without a source the state stays fresh, and the log gives the
        reason.

        Under `diloco launch` it finds the run's snapshots by itself. The learner then also stores its state when it
        closes, and continues from that at its next start.

        Args:
            optimizer: The optimizer whose state is restored, and later given to others.
            data: The `ShareLoader` of the training data, or a list of them. Each continues where the run has come to.
            shared: Named objects with `state_dict()` and `load_state_dict()` that are alike on all learners, such as
                schedulers or a GradScaler. What training has changed in them and in the optimizer's groups is
                restored, and the script's settings stay. A `ProgressLR` need not be among them.
            own: Such objects that belong to this process, such as another kind of loader. No donor supplies them.
                Under `diloco launch`, they are also stored once in every sync, or less often if they exceed 1 MiB.
            snapshot: A directory from `diloco snapshot`. It is used at this learner's first start under a syncer that
                began from it, and later if there is no donor. A warning names its learners that have not joined after
                `patience_s`.
            patience_s: How long to wait for a syncer or a donor that makes no progress. A donor gets at least four of
                its steps. The default is 30 s, which a launched learner extends to ten minutes for a donor. A launched
                learner always waits until it has the weights.

        Raises:
            RuntimeError: A step has been made already.
            TypeError: A state contains a value that cannot be transferred.
            ValueError: The snapshot is damaged, belongs to another run or has no syncer, or this is collective mode.
        """
        runtime = self._runtime
        if runtime.donor is None:
            raise ValueError("recover: in collective mode all ranks start together; load a checkpoint on each")
        if runtime.session.closed or runtime.session.progress.steps > 0:
            raise RuntimeError("recover: expected an open learner before its first step, and no state loaded into it")
        runtime.replica.weights.check_open("recover()")
        patience_s = None if patience_s is None else seconds("patience_s", patience_s, zero=False)
        folder = None if snapshot is None else Path(path("snapshot", snapshot))
        if optimizer is not None:
            runtime.attach(optimizer)
        return runtime.recover(shared or {}, with_positions(own or {}, data), folder, patience_s)

    def step(self, tokens: int = 1, *, lr: float = 0.0) -> StepResult:
        """Counts a step and the tokens or samples that it trained on. Call it after each optimizer step.

        It stages due pseudo-gradients and adopts new weights, and blocks only in lockstep mode. The update of a step
        with 0 tokens is sent with the tokens of the next. If you pass the learning rate as `lr`, the syncer warns when
        it differs from that of the other learners.
        """
        result: StepResult = eager()(self._checked_step, tokens, lr)
        return result

    def _checked_step(self, tokens: int, lr: float) -> StepResult:
        return self._runtime.step(token_count(tokens), float(lr))

    def report_loss(self, loss: float | Tensor) -> None:
        """Reports a training loss for the dashboard, Prometheus and `diloco status --watch`. The syncer warns
        if it is far from those of the other learners. Training does not depend on it.

        Call it as often as you like. The values are averaged, and a tensor is read at most twice a second, without
        waiting for its device. An island reports what its rank 0 is given.
        """
        eager()(self._runtime.context.telemetry.report_loss, loss)

    def report(self, name: str, value: float | Tensor) -> None:
        """Reports a metric, such as `eval_loss`, for the dashboard, the status, Prometheus and the launcher's output.

        It is plotted at the tokens that the run had at this learner's last step, or when it joined or finished. The
        call reads a tensor at once, but does not wait for the network. It also works after `close()`, and then waits
        up to 10 s for the syncer. An island reports what its rank 0 is given, and on other ranks the call does nothing.
        If all learners report an evaluation, the run keeps the value of the latest weights.

        A run shows at most 32 printable names of up to 64 bytes. Others are left out with a warning. NaN and Inf cause
        a warning too, and are shown as not finite.

        Raises:
            TypeError: `name` is no text, or `value` is not one real number.
        """
        if (metrics := self._runtime.context.telemetry.metrics) is not None:
            eager()(metrics.report, name, value)

    def add_parameters(self, named_parameters: Named) -> None:
        """Synchronises tensors that were added or unfrozen since the start. Known tensors are skipped.

        The syncer accepts them once another learner has added the same ones, or at once from a learner that has been
        alone for a minute or from the start. Until then this learner trains them alone, with a warning. After a
        restart, accepted tensors must be in the model from the start.

        Raises:
            ValueError: This is an island, collective mode, or a run with a sharded syncer.
        """
        runtime = self._runtime
        if why := runtime.session.cannot_grow():
            raise ValueError(f"add_parameters: {why}; make a new learner of the whole model on every rank")
        known = {id(parameter.in_model) for parameter in runtime.replica.parameters}
        new = [p for p in collect(repeatable(named_parameters)) if id(p.tensor) not in known]
        refuse_overlap([(p.name, p.real) for p in (*runtime.replica.parameters, *new)])
        self._runtime.add(new)

    def stats(self) -> dict[str, Any]:
        """Returns the learner's counters, memory and timings. docs/reference/status.md explains the keys.

        The keys are always the same. In an island, every rank reports the island's steps and tokens. The tokens lag by
        one step, except in lockstep and after `close()`. Only rank 0 knows which of them were merged.
        """
        return {
            "learner_id": self.learner_id,
            "incarnation": self.incarnation,
            "syncer": self._runtime.session.syncer,
            "rank": self.rank,
            "ranks": self.ranks,
            "inner_scale": self._runtime.inner_step.applied._asdict(),
            **self._runtime.context.stats(),
        }

    def take_blocked(self) -> list[float]:
        """Returns the seconds that each call blocked since the last time this was called, for at most 65536 calls."""
        return self._runtime.context.timing.take_calls()

    def anchor_state_dict(self, *, aliases: bool = True, full: bool = False) -> dict[str, Tensor]:
        """Returns a copy of the global weights as last received, or of the initial weights before that.

        It has every synchronised parameter and buffer, under the names of the model without its DDP or compile
        wrappers. Frozen tensors and masks are not included. `global_state_dict()` has those, and the model's own names.

        Args:
            aliases: Whether a tied tensor appears under all its names. Pass False for safetensors, which needs each
                tensor once.
            full: In an island, gathers whole tensors of all pipeline stages on the CPU, and must be called on all
                ranks. Otherwise a DTensor has this rank's shard, and no rank waits, except that with `split_replicas`
                the last step's adoptions must have ended on all ranks.
        """
        return self._runtime.replica.anchors.state_dict(aliases=aliases, full=full, buffers=True)

    def global_state_dict(self) -> dict[str, Any]:
        """Returns a copy of the model's own `state_dict()` on the CPU, with the global weights and buffers in it.

        The ranks of a sharded or pipelined island call it together, and each gets whole tensors of all stages.
        """
        with self.global_weights():
            return copy_of_state(self._runtime.replica.model, self._runtime.session.ranks.island)

    def global_weights(self) -> AbstractContextManager[None]:
        """A context manager that swaps the global weights into the model, for evaluation or saving.

        The local weights wait in host memory and are restored bit for bit when the block ends, also after an exception.
        Blocks may be nested, and one rank of an island may enter one alone. Inside one, `state_dict()` and `close()`
        use the local weights. `step()`, `recover()`, `load_state_dict()` and adding parameters raise RuntimeError.
        Save `model.state_dict()` inside the block, because its tensors share the model's memory.
        """
        runtime = self._runtime
        if not runtime.session.ever_adopted():
            runtime.session.warn(
                "no-global-weights",
                "global_weights(): none have been received yet, so the block sees the model's initial weights",
            )
        return runtime.showing_global()

    def state_dict(self) -> dict[str, Any]:
        """Returns what a restart needs: the anchors with their versions, the trained tensors and the counters.

        Save it with the model and the optimizer, between two steps. The trained tensors are not copied. In an island it
        is this rank's state (docs/reference/learners.md), and rank 0 waits until all ranks have made the last step.
        """
        return self._runtime.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restores the counters, and puts the unmerged updates on top of the current global weights.

        Updates that may have been merged are dropped, with a warning. Call it before the first step, on all ranks of an
        island together. It waits up to 3 s for the syncer's status.

        Raises:
            ValueError: The state has another model or format. The message names the first difference.
        """
        self._runtime.replica.weights.check_open("load_state_dict()")
        self._runtime.load_state_dict(state_dict)

    def close(self, flush_s: float | None = None, *, finish: bool = False) -> None:
        """Leaves the run. A second call does nothing.

        Args:
            flush_s: The time limit. The default is 5 s, or with `finish` 600 s without progress.
            finish: Sends the steps that no round has requested yet, and waits until they are merged. The model, its
                master weights and `anchor_state_dict()` then hold the global weights, which at the end of the budget
                are the same on all learners. If the merge does not come back, a warning gives the reason, and the model
                keeps its local weights for a checkpoint. Values that were swapped into the parameters are never sent.
                Finish on the training thread, and in an island on all ranks after the same step.
        """
        flush_s = (WHILE_PROGRESSING_S if finish else _FLUSH_S) if flush_s is None else seconds("flush_s", flush_s)
        self._runtime.closing.close_as_asked(flush_s, finish)

    def __enter__(self) -> Learner:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<diloco.Learner '{self.learner_id}' of {self._runtime.session.syncer}>"

    def __getstate__(self) -> object:
        raise TypeError("a diloco.Learner is a live connection and cannot be copied or pickled; make a new one there")


def runtime_of(learner: Learner) -> Runtime:
    """Returns a learner's internals, for the other modules of this package."""
    return learner._runtime


def disconnected_stats(steps: int, tokens: int) -> dict[str, Any]:
    """Returns the stats() of a copy that takes no part in a run, which has every key and no work."""
    texts = dict.fromkeys(("learner_id", "incarnation", "syncer", "trouble"), "")
    counts = dict.fromkeys(
        [
            *("epoch", "steps", "tokens", "clock", "run_clock", "run_tokens", "adoptions", "contributions_sent"),
            *("contributions_merged", "reconnects", "tokens_merged", "tokens_outstanding", "tokens_absent"),
            *("staged_bytes", "residual_bytes", "sent_image_bytes", "arriving_bytes"),
            *("bytes_in", "bytes_out", "malformed_frames"),
            *("blocked_calls", "stage_memory_bytes", "adopt_memory_bytes"),
            *("device_buffer_bytes", "device_waits", "device_backlog", "device_kernel_passes", "device_host_passes"),
            *("rank", "ranks", "rank_exchanges", "rank_waits"),
        ],
        0,
    )
    return {
        **texts,
        "state": "disconnected",
        **counts,
        "inner_scale": NEUTRAL._asdict(),
        "discarded": {},
        "versions": [],
        "total_steps": steps,
        "total_tokens": tokens,
        **dict.fromkeys(("blocked_s", "blocked_longest_s", "stage_s", "adopt_s", "hold_s"), 0.0),
        **dict.fromkeys(("rank_waits_s", "rank_waits_longest_s"), 0.0),
        "goodput": goodput(0.0, 0.0, 0.0, 0.0, 0.0, 0.0),
    }
