"""diloco.Learner: takes part in a run from any training loop. DiLoCoOptimizer is built on it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from diloco._arguments import path, seconds, token_count
from diloco._learner.eager import eager
from diloco._learner.goodput import goodput
from diloco._learner.joining import join
from diloco._learner.late_load import warn_of_late_loads
from diloco._learner.options import LearnerOptions, Selection, select, takes_options
from diloco._learner.runtime import Drained, Runtime, StepResult
from diloco._values.masters import Masters
from diloco._values.overlap import refuse_overlap
from diloco.parameters import Named, collect, repeatable
from diloco.recovery.state import Recovery, Stateful

__all__ = ["Drained", "Learner", "StepResult"]

_FLUSH_S, _FINISH_S = 5.0, 600.0


class Learner:
    """One learner of a run.

    Args:
        named_parameters: the model, or pairs of name and tensor. Trainable floating-point and complex tensors take
            part, complex ones as their real view.
        syncer: "host:port" of the syncer, or of all its shards in order, separated by commas; default DILOCO_SYNCER,
            then 127.0.0.1:29400.
        learner_id: at most 64 bytes of text, unique in the run; default DILOCO_LEARNER_ID, then a name that
            survives a restart under torchrun, then random.
        run_id: must equal the syncer's, if that has one; default DILOCO_RUN_ID.
        ledger_dir: folder for the exact account of tokens, a small file that survives SIGKILL; default
            DILOCO_LEDGER_DIR, then none.
        key_file: where the syncer wants keys, this learner's .secret file of `diloco keygen`, and
        syncer_key_file: the syncer's .public file; default DILOCO_KEY_FILE and DILOCO_SYNCER_KEY_FILE, then no keys.
        give_up_after_s: raise ConnectionError after so long without a syncer; 0 = never, train on alone.
        join_timeout_s: how long the constructor waits for the global weights; an unreachable syncer ends the wait.
        island: the process group, or one dimension of a device mesh, whose ranks train one copy of the model together
            and are this learner; all of them make it, step it and close it. Default: the default group, where
            torch.distributed has more than one rank. False: this process is a learner by itself.
        masters: master weights that the optimizer updates and writes into the model (docs/reference/optimizers.md). A mapping
            from parameters or their names to masters synchronises the masters in their own precision. A function from
            a parameter to its master or None serves masters that are made later, or that each rank has only some of.
        settings: names of the settings table. They live on the syncer; one given here must equal the syncer's, or
            the learner is refused, naming both.

    Raises ValueError (refused, wrong option), TypeError (unknown option), ConnectionError (gave up). One thread, the
    training thread, may use it; the network has a thread of its own that never touches Python.
    """

    @takes_options
    def __init__(self, named_parameters: Named | Selection, syncer: str | None = None, **options: Any) -> None:
        given = LearnerOptions.of(syncer, options)
        selection = select(named_parameters, given.masters)
        self._begin(join(selection, given), selection, named_parameters, given.masters)

    def _begin(self, runtime: Runtime, selection: Selection, given: Named | Selection, masters: Masters) -> None:
        self._runtime = runtime
        warn_of_late_loads(selection.model, runtime.context)
        if given is not selection:  # else its optimizer attaches itself
            runtime.context.weights.attach(None, masters)

    @property
    def learner_id(self) -> str:
        """The name of this learner in the run."""
        return self._runtime.context.learner_id

    @property
    def rank(self) -> int:
        """The rank of this process in its island."""
        return self._runtime.context.rank

    @property
    def ranks(self) -> int:
        """The number of processes in the island."""
        return self._runtime.context.ranks

    @property
    def closed(self) -> bool:
        """Whether it has left the run. In a forked child it counts as closed."""
        return self._runtime.context.closed

    @property
    def incarnation(self) -> str:
        """Of this life of the learner, 16 hex digits; one for all ranks of an island."""
        return f"{self._runtime.context.native.incarnation():016x}"

    @property
    def max_tokens(self) -> int:
        """The token budget of the run; 0 if it has none, or if that is not known before the syncer has been reached."""
        return self._runtime.context.budget()[1]

    @property
    def progress(self) -> float:
        """How much of `max_tokens` all learners together have spent, from 0 to 1; 0 without a budget. It never goes
        back, and between two steps it is the same on all ranks of an island."""
        tokens, budget = self._runtime.context.budget()
        return min(1.0, tokens / budget) if budget else 0.0

    @property
    def finished(self) -> bool:
        """Whether the budget is spent. Then leave the loop and call close(finish=True). False without a budget."""
        tokens, budget = self._runtime.context.budget()
        return 0 < budget <= tokens

    def recover(
        self,
        optimizer: Optimizer | None = None,
        *,
        shared: Mapping[str, Stateful] | None = None,
        own: Mapping[str, Stateful] | None = None,
        snapshot: str | os.PathLike[str] | None = None,
        patience_s: float = 30.0,
    ) -> Recovery:
        """Takes the state that the global weights do not have from a snapshot, else from learners that are training
        (Decoupled DiLoCo, App. E.3); with neither it stays fresh, and the log says why. In a new run it returns at
        once. From then on this learner gives the same things to others and to snapshots.

        Call it in every life, before the first step, on all ranks of an island. It waits for the state: a donor copies
        one fragment's worth at each of its steps.

        Args:
            optimizer: whose moments are taken, and given.
            shared: by name, objects with state_dict() and load_state_dict() that are alike on all learners and follow
                the optimizer's step: schedulers, a GradScaler. With any, the learning rates are taken, too.
            own: the same for what is this process's alone, like its position in the data. Only snapshots have it.
            snapshot: folder of `diloco snapshot`; for this learner's first life under a syncer that began from it, and
                later where there is no donor.
            patience_s: how long the syncer, or a silent donor, is waited for. More than two steps take.

        Raises RuntimeError (after a step), TypeError (a state that cannot travel), ValueError (collective mode; a
        snapshot that is damaged or does not fit, or no syncer for it).
        """
        runtime, context = self._runtime, self._runtime.context
        if runtime.giver is None:
            raise ValueError("recover: in collective mode all ranks start together; load a checkpoint on each")
        if context.closed or context.steps > 0:
            raise RuntimeError("recover: expected an open learner before its first step, and no state loaded into it")
        context.weights.check_open("recover()")
        patience_s = seconds("patience_s", patience_s, zero=False)
        folder = None if snapshot is None else Path(path("snapshot", snapshot))
        if optimizer is not None:
            runtime.attach(optimizer)
        return runtime.recover(shared or {}, own or {}, folder, patience_s)

    def step(self, tokens: int = 1, *, lr: float = 0.0) -> StepResult:
        """After each real optimizer step, with the number of tokens (or samples) it trained on.

        Counts, stages, adopts and reports; waits for nobody, except in lockstep mode. A step of 0 tokens is a step
        without weight: it counts as one, and what it changed travels with the tokens of the next. With `lr`, the inner
        learning rate, the syncer can warn when a learner's schedule is not that of the others.
        """
        result: StepResult = eager()(self._checked_step, tokens, lr)
        return result

    def _checked_step(self, tokens: int, lr: float) -> StepResult:
        return self._runtime.step(token_count(tokens), float(lr))

    def add_parameters(self, named_parameters: Named) -> None:
        """Tensors that the model has got since: a new head, thawed layers. Those known already are passed over.

        The run takes them once another learner has added the same ones (the only learner's at once); until then, and
        where nobody else does, this learner trains them alone, and the log says so. What a learner has added must be
        in the model from the start in its next life. ValueError in an island or in collective mode, whose ranks cannot
        do this together.
        """
        context = self._runtime.context
        if why := context.cannot_grow():
            raise ValueError(f"add_parameters: {why}; make a new learner of the whole model on every rank")
        known = {id(parameter.in_model) for parameter in context.parameters}
        new = [p for p in collect(repeatable(named_parameters)) if id(p.tensor) not in known]
        refuse_overlap([(p.name, p.real) for p in (*context.parameters, *new)])
        self._runtime.add(new)

    def stats(self) -> dict[str, Any]:
        """The learner's account: state, steps, tokens, adoptions, versions, bytes, time spent in here, and under
        "goodput" where all its time went (diloco._learner.goodput.goodput defines the terms).

        `total_steps` and `total_tokens` include the lives a loaded state came from. The keys are always the same. In an
        island, steps and tokens are the island's on every rank, tokens without those of the last step (but in
        lockstep and after close()); only rank 0 knows what became of them.
        """
        return {
            "learner_id": self.learner_id,
            "incarnation": self.incarnation,
            "syncer": self._runtime.context.syncer,
            "rank": self.rank,
            "ranks": self.ranks,
            **self._runtime.context.counts(),
        }

    def take_blocked(self) -> list[float]:
        """Seconds spent in each call since this was last asked (at most 65536 of them), joining included."""
        return self._runtime.context.timing.take_calls()

    def anchor_state_dict(self, *, aliases: bool = True, full: bool = False) -> dict[str, Tensor]:
        """The global weights as this learner last received them (at first: as they were when it was made), copied.

        Has every synchronised tensor under the names that the model's state_dict has without wrappers; buffers and
        frozen tensors are not in it. The names of a tied tensor share one tensor, so torch.save keeps one copy. Without
        `aliases` each is there once, under its first name, as safetensors wants it.

        In an island a DTensor has this rank's part, and no rank waits for another. `full`: whole tensors on the CPU in
        place of DTensors, and those of all pipeline stages; all ranks of an island call it together, and the same
        comes out on each.
        """
        return self._runtime.context.anchor_state_dict(aliases=aliases, full=full)

    def global_weights(self) -> AbstractContextManager[None]:
        """A context manager that puts the global weights, as anchor_state_dict() gives them, into the model for
        evaluation or saving. The local weights wait in host memory and are restored bit for bit when the block ends.

        Blocks may be nested. Inside one, state_dict() and close() work on the local weights, and step(), recover() and
        load_state_dict() raise RuntimeError. No rank of an island waits for another.
        """
        context = self._runtime.context
        if not context.ever_adopted():
            context.warn("global_weights(): none have been received yet, so the block sees the model's initial weights")
        return context.weights.showing_global()

    def state_dict(self) -> dict[str, Any]:
        """What the next life of this learner needs: the global weights as last received with their versions, the
        trained tensors as they are (not copied), counters. Tensors, numbers, text, lists and dictionaries only.

        Waits for nobody; rank 0 of an island, until all ranks have made the last step. Save it together with the model
        and the optimizer, between two steps. In an island it is this rank's: docs/guides/islands.md says what to save.
        """
        return self._runtime.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Takes up what state_dict() saved: counters, and on top of the global weights the work that had not been
        merged; that work counts again in this life. What may have been merged is dropped, and the log says so.

        After joining, before the first step. Asks the syncer for its status, and waits at most a few seconds. All
        ranks of an island load together. ValueError (on all of them) for a state of another model or format, naming
        the first difference.
        """
        self._runtime.context.weights.check_open("load_state_dict()")
        self._runtime.load_state_dict(state_dict)

    def close(self, flush_s: float | None = None, *, finish: bool = False) -> None:
        """Leaves the run within `flush_s`: by default 5 s, or 600 s with `finish`. Idempotent.

        Without `finish`, the steps since the syncer last asked are left out. With it they are delivered, and the call
        returns when they are merged and back. The model, its master weights and anchor_state_dict() then hold the
        global weights; at the end of the budget, those are the final model on all learners. Finish on the training
        thread, and in an island on all ranks after the same step.

        If the work does not come back, a warning says why, and the model keeps its local weights so that a checkpoint
        loses nothing. Values that were swapped into the parameters after the last step are never delivered.
        """
        flush_s = (_FINISH_S if finish else _FLUSH_S) if flush_s is None else seconds("flush_s", flush_s)
        self._runtime.closing.close(flush_s, finish)

    def __enter__(self) -> Learner:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<diloco.Learner '{self.learner_id}' of {self._runtime.context.syncer}>"

    def __getstate__(self) -> object:
        raise TypeError("a diloco.Learner is a live connection and cannot be copied or pickled; make a new one there")


def runtime_of(learner: Learner) -> Runtime:
    """For the other modules of this package."""
    return learner._runtime


def disconnected_stats(steps: int, tokens: int) -> dict[str, Any]:
    """What stats() gives for a copy that takes no part in a run: every key, nothing done."""
    texts = dict.fromkeys(("learner_id", "incarnation", "syncer", "trouble"), "")
    counts = dict.fromkeys(
        [
            *("epoch", "steps", "tokens", "clock", "run_clock", "run_tokens", "adoptions", "contributions_sent"),
            *("contributions_merged", "reconnects", "tokens_merged", "tokens_outstanding", "tokens_absent"),
            *("staged_bytes", "residual_bytes", "sent_image_bytes", "arriving_bytes"),
            *("bytes_in", "bytes_out", "malformed_frames"),
            *("blocked_calls", "stage_memory_bytes", "adopt_memory_bytes"),
            *("device_buffer_bytes", "device_waits", "device_backlog"),
            *("rank", "ranks", "rank_exchanges", "rank_waits"),
        ],
        0,
    )
    return {
        **texts,
        "state": "disconnected",
        **counts,
        "discarded": {},
        "versions": [],
        "total_steps": steps,
        "total_tokens": tokens,
        **dict.fromkeys(("blocked_s", "blocked_longest_s", "stage_s", "adopt_s", "hold_s"), 0.0),
        **dict.fromkeys(("rank_waits_s", "rank_waits_longest_s"), 0.0),
        "goodput": goodput(0.0, 0.0, 0.0, 0.0, 0.0, 0.0),
    }
