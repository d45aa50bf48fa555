"""diloco.Learner: takes part in a run from any training loop. DiLoCoOptimizer is built on it."""

from __future__ import annotations

import logging
import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco import _exit, _finish, _resume, _saved, config
from diloco._arguments import address, path, seconds, text
from diloco._eager import eager
from diloco._errors import logger, name_list
from diloco._goodput import describe, goodput, lost_share
from diloco._late_load import warn_of_late_loads
from diloco._masters import Masters, paired
from diloco._native import _C
from diloco._overlap import refuse_overlap
from diloco._replaced import Watch
from diloco._sharded import whole
from diloco._weights import Weights
from diloco.island import Island, Ranks, make_island
from diloco.parameters import Named, Parameter, collect, notice_buffers, repeatable
from diloco.recovery.giver import Giver
from diloco.recovery.recover import recover
from diloco.recovery.roll_call import RollCall
from diloco.recovery.state import Recovery, State, Stateful
from diloco.status import status

_T = TypeVar("_T")
_FLUSH_S, _FINISH_S, _EXIT_FLUSH_S = 5.0, 600.0, 1.0
_GOODBYE_S = 0.5  # kept for it, however long finishing took
_CALLS_KEPT = 1 << 16
_STEPS_KEPT = 1 << 12  # whose token counts a saved state can name
_ARGUMENTS = (
    *("syncer", "learner_id", "run_id", "ledger_dir", "key_file", "syncer_key_file"),
    *("give_up_after_s", "join_timeout_s", "island", "masters"),
)


class StepResult(NamedTuple):
    """What a step boundary did."""

    adopted: int  # fragments taken over from the syncer
    reset: list[Tensor]  # parameters whose inner optimizer state must be reset: their last delta was not finite


class Drained(SystemExit):
    """This learner was sent home, by `diloco ctl drain` or by SIGTERM to another rank of its island: its work is
    delivered (or the log says why not), it is closed, and the step at which that happened raises this. Unless it is
    caught, the program ends with status 0."""

    def __init__(self, learner_id: str) -> None:
        super().__init__(0)
        self.learner_id = learner_id

    def __str__(self) -> str:
        return f"learner '{self.learner_id}' was asked to leave the run"


class Learner:
    """One learner of a run.

    Args:
        named_parameters: the model, or pairs of name and tensor. Trainable floating-point and complex tensors take
            part, complex ones as their real view.
        syncer: "host:port" of the syncer; default DILOCO_SYNCER, then 127.0.0.1:29400.
        learner_id: at most 64 bytes of text, unique in the run; default DILOCO_LEARNER_ID, then host and rank under
            torchrun, then random.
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
        masters: master weights that the optimizer updates and writes into the model (docs/optimizers.md). A mapping
            from parameters or their names to masters synchronises the masters in their own precision. A function from
            a parameter to its master or None serves masters that are made later, or that each rank has only some of.
        settings: names of the settings table. They live on the syncer; one given here must equal the syncer's, or
            the learner is refused, naming both.

    Raises ValueError (refused, wrong option), TypeError (unknown option), ConnectionError (gave up). One thread, the
    training thread, may use it; the network has a thread of its own that never touches Python.
    """

    _island: Island | None = None
    _leave_within_s: float | None = None  # it is being sent away, or this rank has asked the others to finish
    _waited_finishing_s = 0.0  # of _waited_s(), the part that _closing_s has, too
    _giver: Giver | None = None  # none without a syncer
    _roll_call: RollCall | None = None  # after a start from a snapshot

    def __init__(
        self,
        named_parameters: Named,
        syncer: str | None = None,
        *,
        learner_id: str | None = None,
        run_id: str | None = None,
        ledger_dir: str | os.PathLike[str] | None = None,
        key_file: str | os.PathLike[str] | None = None,
        syncer_key_file: str | os.PathLike[str] | None = None,
        give_up_after_s: float = 0.0,
        join_timeout_s: float = 10.0,
        island: Ranks = None,
        masters: Masters = None,
        **settings: config.SettingValue,
    ) -> None:
        named_parameters = repeatable(named_parameters)
        parameters = _trainable(named_parameters, masters)
        self._start(
            named_parameters,
            parameters,
            syncer=syncer,
            learner_id=learner_id,
            run_id=run_id,
            ledger_dir=ledger_dir,
            keys=config.key_files(key_file, syncer_key_file),
            give_up_after_s=give_up_after_s,
            join_timeout_s=join_timeout_s,
            island=island,
            settings=settings,
        )
        self._weights.attach(None, masters)

    @classmethod
    def _of(cls, model: Named, parameters: list[Parameter], **options: Any) -> Learner:
        learner = cls.__new__(cls)
        learner._start(model, parameters, **options)
        return learner

    def _start(
        self,
        model: Named,
        parameters: list[Parameter],
        *,
        syncer: str | None,
        learner_id: str | None,
        run_id: str | None,
        ledger_dir: str | os.PathLike[str] | None,
        keys: tuple[str, str],
        give_up_after_s: float,
        join_timeout_s: float,
        island: Ranks,
        settings: dict[str, config.SettingValue],
    ) -> None:
        self._began = time.perf_counter()
        give_up_after_s = seconds("give_up_after_s", give_up_after_s)
        join_timeout_s = seconds("join_timeout_s", join_timeout_s)
        ledger_dir = path("ledger_dir", ledger_dir, os.environ.get("DILOCO_LEDGER_DIR", ""))
        texts = config.environment_settings() | config.setting_texts(settings, "a learner", _ARGUMENTS)
        from_environment = texts.pop("run_id", "")
        run_id = from_environment if run_id is None else text("run_id", run_id)
        staging_bytes = int(texts.pop("staging_bytes", "0"))
        staging_threads = int(texts.pop("staging_threads", "1"))
        self._syncer = address("syncer", config.argument(syncer, "DILOCO_SYNCER", config.DEFAULT_SYNCER))
        learner_id = text("learner_id", config.argument(learner_id, "DILOCO_LEARNER_ID", config.default_learner_id()))
        self._island = member = make_island(island, model, parameters, learner_id, texts)
        self.rank, self.ranks = (member.rank, member.ranks) if member else (0, 1)
        self._prepare(model, parameters)
        self._state.foreign = frozenset(spec.name for spec in member.foreign) if member else frozenset()
        self._c = _C.Learner(
            parameters=[(p.name, p.real, p.aliases) for p in parameters] + (member.placeholders() if member else []),
            syncer=self._syncer,
            learner_id=member.learner_id if member else learner_id,
            run_id=run_id,
            settings=texts,
            give_up_after_s=give_up_after_s,
            staging_bytes=staging_bytes,
            staging_threads=staging_threads,
            ledger_dir=ledger_dir,
            linger_s=_EXIT_FLUSH_S,
            keys=keys,
            island=member.native if member else None,
        )
        self.learner_id = self._c.learner_id()
        self._keys = keys
        self._giver = Giver(self._c, self._state, member)
        _exit.close_learner_at_exit(self)
        try:
            self._join(join_timeout_s)
            if member:
                member.joined()
        except BaseException:
            self._c.close(0.0)
            raise
        warn_of_late_loads(model, self)

    def _prepare(self, model: Named, parameters: list[Parameter]) -> None:
        """All there is but the native learner."""
        self._parameters = parameters
        me = weakref.proxy(self)  # a learner that is dropped must close at once, without waiting for the collector
        self._weights = Weights(model, parameters, lambda: me._anchors(), lambda line: me._warn(line))
        self._state = State(parameters, self._weights.copies)
        self._views = [parameter for parameter in parameters if parameter.real is not parameter.tensor]
        self._watch = Watch(model, parameters)
        self._before = _saved.Counters()
        self._recent: deque[int] = deque(maxlen=_STEPS_KEPT)  # token counts of the last steps
        self._adopted = self._fragments = 0  # adoptions since all places were looked at; how many make a round
        self._came_round = False
        self._steps = 0  # begun in this life
        self._carried: list[Tensor] = []  # resets that resuming brought, for the next step to tell
        self.closed = False  # also in a forked child, where it cannot be used
        self._pid = os.getpid()
        self._calls: deque[float] = deque(maxlen=_CALLS_KEPT)
        self._blocked_s = self._longest_s = 0.0
        self._blocked_calls = 0
        self._joining_s = self._catching_up_s = self._closing_s = 0.0
        self._ended: float | None = None

    @property
    def incarnation(self) -> str:
        """Of this life of the learner, 16 hex digits; one for all ranks of an island."""
        return f"{self._c.incarnation():016x}"

    @property
    def max_tokens(self) -> int:
        """The token budget of the run; 0 if it has none, or if that is not known before the syncer has been reached."""
        return self._budget()[1]

    @property
    def progress(self) -> float:
        """How much of `max_tokens` all learners together have spent, from 0 to 1; 0 without a budget. It never goes
        back, and between two steps it is the same on all ranks of an island."""
        tokens, budget = self._budget()
        return min(1.0, tokens / budget) if budget else 0.0

    @property
    def finished(self) -> bool:
        """Whether the budget is spent. Then leave the loop and call close(finish=True). False without a budget."""
        tokens, budget = self._budget()
        return 0 < budget <= tokens

    def _budget(self) -> tuple[int, int]:
        return self._c.budget()

    def _join(self, timeout_s: float) -> None:
        start = time.perf_counter()
        try:
            joined = self._c.join(timeout_s, self._write_log)
        finally:
            now = time.perf_counter()
            self._account(now - start)
            self._joining_s, self._catching_up_s = now - start, now - self._began
            self._write_log()
        logger.info("[%s] %s", self.learner_id, self._c.describe())
        stats = self._c.stats()
        if joined:
            self._fill()
            if any(n > 0 for _, n in stats["versions"]):
                logger.info(
                    "[%s] the run is under way: the model has its global weights now, in place of those it had. To go "
                    "on with work of an earlier life, load that learner's saved state; recover() takes moments and "
                    "schedule from a learner that is training",
                    self.learner_id,
                )
        elif stats["state"] == "joining":  # the core itself says when nobody is there
            logger.warning(
                "[%s] the global weights of the syncer at %s were not here after %g s; training starts from the local "
                "ones and joins as soon as they are",
                self.learner_id,
                self._syncer,
                timeout_s,
            )

    @torch.no_grad()
    def _fill(self) -> None:
        """Memory that had no values (to_empty() after the meta device) may hold NaN; NaN - NaN is no displacement."""
        for index, parameter in enumerate(self._parameters):
            if not torch.isfinite(parameter.real).all():
                parameter.real.copy_(self._c.anchor(index, parameter.real))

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
        if self._giver is None:
            raise ValueError("recover: in collective mode all ranks start together; load a checkpoint on each")
        if self.closed or self._steps > 0:
            raise RuntimeError("recover: expected an open learner before its first step, and no state loaded into it")
        self._weights.check_open("recover()")
        patience_s = seconds("patience_s", patience_s, zero=False)
        folder = None if snapshot is None else Path(path("snapshot", snapshot))
        if optimizer is not None:
            self._attach(optimizer)
        self._state.shared, self._state.own = dict(shared or {}), dict(own or {})
        start = time.perf_counter() - self._blocked_s
        try:
            result = recover(self, folder, patience_s)
        finally:
            self._weights.rewritten()
        self._catching_up_s += time.perf_counter() - self._blocked_s - start
        if result.source != "fresh":
            self._before.steps = result.step - self._steps
            whose = name_list(result.learners)
            logger.info("[%s] recovered at step %d (%s: %s)", self.learner_id, result.step, result.source, whose)
        return result

    def _attach(self, optimizer: Optimizer, masters: Masters = None) -> None:
        if not isinstance(optimizer, Optimizer):
            raise TypeError(f"optimizer: expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
        self._state.optimizer = optimizer
        self._weights.attach(optimizer, masters)

    def _ever_adopted(self) -> bool:
        """Whether the anchors are global weights, which they remain while the syncer is away."""
        versions = self._c.stats()["versions"]
        return bool(versions) and all(epoch > 0 for epoch, _ in versions)

    def _has_global_weights(self) -> bool:
        stats = self._c.stats()
        return stats["state"] == "training" and all(epoch > 0 for epoch, _ in stats["versions"])

    def _status(self, timeout_s: float = 5.0) -> dict[str, Any]:
        return status(self._syncer, timeout_s, key_file=self._keys[0], syncer_key_file=self._keys[1])

    def _total_steps(self) -> int:
        """With the one under way, which an island's rank that waits for the others has not told its core yet."""
        return self._steps + self._before.steps

    def _while_held(self) -> None:
        """In lockstep, who asks for state may be who is waited for."""
        self._write_log()
        if self._giver is not None and self._c.wanted_parcels():
            self._giver.answer_while_held(self._total_steps())

    def step(self, tokens: int = 1, *, lr: float = 0.0) -> StepResult:
        """After each real optimizer step, with the number of tokens (or samples) it trained on.

        Counts, stages, adopts and reports; waits for nobody, except in lockstep mode. A step of 0 tokens is a step
        without weight: it counts as one, and what it changed travels with the tokens of the next. With `lr`, the inner
        learning rate, the syncer can warn when a learner's schedule is not that of the others.
        """
        result: StepResult = eager()(self._checked_step, tokens, lr)
        return result

    def _checked_step(self, tokens: int, lr: float) -> StepResult:
        return self._step(_token_count(tokens), float(lr))

    def add_parameters(self, named_parameters: Named) -> None:
        """Tensors that the model has got since: a new head, thawed layers. Those known already are passed over.

        The run takes them once another learner has added the same ones (the only learner's at once); until then, and
        where nobody else does, this learner trains them alone, and the log says so. What a learner has added must be
        in the model from the start in its next life. ValueError in an island or in collective mode, whose ranks cannot
        do this together.
        """
        if why := self._cannot_grow():
            raise ValueError(f"add_parameters: {why}; make a new learner of the whole model on every rank")
        known = {id(parameter.in_model) for parameter in self._parameters}
        new = [p for p in collect(repeatable(named_parameters)) if id(p.tensor) not in known]
        refuse_overlap([(p.name, p.real) for p in (*self._parameters, *new)])
        self._add(new)

    def _cannot_grow(self) -> str:
        """ "" or why."""
        return "the ranks of an island cannot add parameters" if self._island is not None else ""

    def _add(self, parameters: list[Parameter]) -> None:
        if not parameters:
            return
        self._check_process()
        self._weights.check_open("add_parameters()")
        self._c.grow([(p.name, p.real, p.aliases) for p in parameters])
        self._write_log()
        self._parameters += parameters
        self._views += [parameter for parameter in parameters if parameter.real is not parameter.tensor]
        self._watch.add(parameters)

    def _step(self, tokens: int, lr: float) -> StepResult:
        start = time.perf_counter()
        news, adopted = True, 1  # log lines, or somebody wants state; a boundary that raises may have adopted, too
        # All of this runs with a cold cache, after a step of training: it costs ten times what it seems to.
        self._watch.look()
        for parameter in self._views:
            parameter.follow()
        self._weights.before_boundary()
        self._steps += 1
        if self._state.waiting and not self._weights.replays:
            self._state.load_waiting(self._warn)
        if self._island is None:
            self._recent.append(tokens)
        else:
            self._island.before_boundary()
        try:
            try:
                adopted, reset, news, counted, leave_within_s = self._c.boundary(tokens, lr, self._while_held)
            finally:
                self._weights.after_boundary(adopted=adopted > 0)
            if self._island is not None:
                self._recent.append(counted)
                self._island.after_boundary()
            if self._giver is not None and (news or self._giver.kept or self._giver.pool.active):
                self._giver.after_step(self._total_steps(), lambda settled: _saved.account_of_rank(self, settled))
        finally:
            if news:
                self._write_log()
            self._account(time.perf_counter() - start)
        self._came_round = adopted > 0 and self._comes_round(adopted)
        if self._came_round:
            self._watch.look_at_all()
        if leave_within_s > 0.0:
            self._leave(leave_within_s)
            who = "`diloco ctl drain`" + (" or SIGTERM to another rank" if self.ranks > 1 else "")
            logger.warning("[%s] has left the run, as %s asked", self.learner_id, who)
            raise Drained(self.learner_id)
        if _exit.after_step is not None:
            _exit.after_step()
        carried, self._carried = self._carried, []
        own = self._parameters  # behind them, the native learner has those of other pipeline stages
        return StepResult(adopted, carried + [own[index].tensor for index in reset if index < len(own)])

    def _comes_round(self, adopted: int) -> bool:
        """True when as many fragments have been adopted as there are: what walks over the whole model belongs there,
        and not into every step that adopts something."""
        self._adopted += adopted
        if self._adopted < self._fragments:
            return False
        self._adopted, self._fragments = 0, len(self._c.stats()["versions"])
        return True

    def stats(self) -> dict[str, Any]:
        """The learner's account: state, steps, tokens, adoptions, versions, bytes, time spent in here, and under
        "goodput" where all its time went (diloco._goodput.goodput defines the terms).

        `total_steps` and `total_tokens` include the lives a loaded state came from. The keys are always the same. In an
        island, steps and tokens are the island's on every rank, tokens without those of the last step (but in
        lockstep and after close()); only rank 0 knows what became of them.
        """
        return {
            "learner_id": self.learner_id,
            "incarnation": self.incarnation,
            "syncer": self._syncer,
            "rank": self.rank,
            "ranks": self.ranks,
            **self._counts(),
        }

    def _counts(self) -> dict[str, Any]:
        stats = self._c.stats()
        self._write_log()
        return {
            **stats,
            "total_steps": stats["steps"] + self._before.steps,
            "total_tokens": stats["tokens"] + self._before.tokens,
            "blocked_s": self._blocked_s,
            "blocked_longest_s": self._longest_s,
            "blocked_calls": self._blocked_calls,
            "goodput": self._goodput(stats),
        }

    def _waited_s(self, stats: dict[str, Any]) -> float:
        return float(stats["hold_s"] + stats["rank_waits_s"])

    # A finalizer may ask for stats() when the interpreter has taken this module apart already.
    _terms, _share = staticmethod(goodput), staticmethod(lost_share)

    def _goodput(self, stats: dict[str, Any]) -> dict[str, float]:
        return self._terms(
            wall_s=(self._ended or time.perf_counter()) - self._began,
            catching_up_s=self._catching_up_s,
            boundaries_s=self._blocked_s - self._joining_s,
            hold_s=self._waited_s(stats) - self._waited_finishing_s,
            closing_s=self._closing_s,
            lost=self._share(stats),
        )

    def take_blocked(self) -> list[float]:
        """Seconds spent in each call since this was last asked (at most 65536 of them), joining included."""
        calls = list(self._calls)
        self._calls.clear()
        return calls

    def anchor_state_dict(self, *, aliases: bool = True, full: bool = False) -> dict[str, Tensor]:
        """The global weights as this learner last received them (at first: as they were when it was made), copied.

        Has every synchronised tensor under the names that the model's state_dict has without wrappers; buffers and
        frozen tensors are not in it. The names of a tied tensor share one tensor, so torch.save keeps one copy. Without
        `aliases` each is there once, under its first name, as safetensors wants it.

        In an island a DTensor has this rank's part, and no rank waits for another. `full`: whole tensors on the CPU in
        place of DTensors, and those of all pipeline stages; all ranks of an island call it together, and the same
        comes out on each.
        """
        once: dict[str, Tensor] = {}
        others: dict[str, Sequence[str]] = {parameter.name: parameter.aliases for parameter in self._parameters}
        for index, parameter in enumerate(self._parameters):
            values = parameter.as_parameter(self._c.anchor(index, parameter.real))
            once[parameter.name] = whole(values) if full else values
        if full and self._island is not None:
            once = self._island.of_all_stages(once)
            others |= {spec.name: spec.aliases for spec in self._island.foreign}
        return {name: values for first, values in once.items() for name in (first, *(others[first] if aliases else ()))}

    def _anchors(self) -> Iterator[tuple[Parameter, Tensor]]:
        """The global weights in float32. Parameters that only this learner trains have none."""
        own = self._beyond_run()
        for index, parameter in enumerate(self._parameters):
            if index not in own:
                yield parameter, self._c.anchor(index, parameter.real)

    def _beyond_run(self) -> set[int]:
        return set(self._c.beyond_run())

    def global_weights(self) -> AbstractContextManager[None]:
        """A context manager that puts the global weights, as anchor_state_dict() gives them, into the model for
        evaluation or saving. The local weights wait in host memory and are restored bit for bit when the block ends.

        Blocks may be nested. Inside one, state_dict() and close() work on the local weights, and step(), recover() and
        load_state_dict() raise RuntimeError. No rank of an island waits for another.
        """
        if not self._ever_adopted():
            self._warn("global_weights(): none have been received yet, so the block sees the model's initial weights")
        return self._weights.showing_global()

    def state_dict(self) -> dict[str, Any]:
        """What the next life of this learner needs: the global weights as last received with their versions, the
        trained tensors as they are (not copied), counters. Tensors, numbers, text, lists and dictionaries only.

        Waits for nobody; rank 0 of an island, until all ranks have made the last step. Save it together with the model
        and the optimizer, between two steps. In an island it is this rank's: docs/islands.md says what to save.
        """
        return _saved.save(self)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Takes up what state_dict() saved: counters, and on top of the global weights the work that had not been
        merged; that work counts again in this life. What may have been merged is dropped, and the log says so.

        After joining, before the first step. Asks the syncer for its status, and waits at most a few seconds. All
        ranks of an island load together. ValueError (on all of them) for a state of another model or format, naming
        the first difference.
        """
        self._weights.check_open("load_state_dict()")
        _resume.load(self, state_dict)

    def _state_together(self, pending_tokens: int, full: bool) -> dict[str, Any]:
        return _saved.save_together(self, pending_tokens, full=full)

    def _of_leader(self, value: Callable[[], _T]) -> _T:
        """What rank 0 makes of it, on all ranks of an island, which call this together."""
        if self._island is None:
            return value()
        found: _T = self._island.from_leader(value() if self.rank == 0 else None)
        return found

    def _on_all_ranks(self, holds: list[bool]) -> list[bool]:
        """One by one whether it holds on every rank of an island; they call this together."""
        if self._island is None:
            return holds
        return [all(each) for each in zip(*self._island.gather(holds), strict=True)]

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
        if self._leave_within_s is not None:
            flush_s, finish = self._leave_within_s, True
        with _exit.closing():
            self._close(flush_s, finish)

    def _leave(self, within_s: float) -> None:
        """A learner that is sent away delivers its work, and does not wait for the merge."""
        self._leave_within_s = self._leave_within_s or within_s
        self.close(within_s, finish=True)

    def _close(self, flush_s: float, finish: bool) -> None:
        first, self.closed = not self.closed, True
        start = time.perf_counter()
        if finish and first:
            _finish.finish(self, flush_s)
            flush_s = max(_GOODBYE_S, flush_s - (time.perf_counter() - start))
        self._c.close(flush_s)
        if first:
            self._ended = time.perf_counter()
            self._closing_s = self._ended - start
        self._write_log()
        if first and os.getpid() == self._pid:
            self._weights.close()
            if self._roll_call is not None:
                self._roll_call.close()
            stats = self._c.stats()
            tail = stats["tokens_outstanding"]
            if stats.get("epoch") == 0 and self.rank == 0:  # without a syncer there are no epochs
                logger.warning(
                    "[%s] closed without ever having reached the syncer at %s: %d steps were made alone, and nothing "
                    "was merged",
                    self.learner_id,
                    self._syncer,
                    stats["steps"],
                )
            if self._island is None or self.rank == 0:
                fate = "were not merged yet; what was delivered will be" if finish else "are not merged"
                logger.info("[%s] closed; the last %d tokens (summed over fragments) %s", self.learner_id, tail, fate)
            logger.info("[%s] %s", self.learner_id, describe(self._goodput(stats)))

    def _holds_other_values(self) -> bool:
        return not self.closed and bool(self._weights.swapped())

    def _ask_ranks_to_finish(self, within_s: float) -> bool:
        """Whether there is work that only the ranks together can deliver. Then a later step closes this learner."""
        if self._island is None or self.closed or self._steps == 0:
            return False
        self._leave_within_s = within_s
        self._c.ask_ranks_to_finish(within_s)
        return True

    def _finish(self, within_s: float) -> bool:
        """False if it could not: on another thread, or without the other ranks."""
        before = self._waited_s(self._c.stats())
        together = self._c.finish(within_s, self._write_log, self._leave_within_s is None)
        self._waited_finishing_s = self._waited_s(self._c.stats()) - before
        return together

    def __enter__(self) -> Learner:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<diloco.Learner '{self.learner_id}' of {self._syncer}>"

    def __getstate__(self) -> object:
        raise TypeError("a diloco.Learner is a live connection and cannot be copied or pickled; make a new one there")

    def _close_at_exit(self) -> None:
        self.close(_EXIT_FLUSH_S)

    def _after_fork(self) -> None:
        self.closed = True

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError(
                f"learner '{self.learner_id}' belongs to process {self._pid} and cannot be used in its child "
                f"{os.getpid()}: threads and sockets do not survive fork(); make a learner in the child, or leave it "
                "to the parent"
            )

    def _account(self, took_s: float) -> None:
        self._calls.append(took_s)
        self._blocked_s += took_s
        self._blocked_calls += 1
        self._longest_s = max(self._longest_s, took_s)

    def _warn(self, line: str) -> None:
        logger.warning("[%s] %s", self.learner_id, line)

    def _write_log(self) -> None:
        for level, line in self._c.take_log():
            logger.log(getattr(logging, level), "[%s] %s", self.learner_id, line)


def _trainable(model: Named, masters: Masters) -> list[Parameter]:
    parameters = collect(model, paired(model, masters))
    if not parameters:
        raise ValueError("nothing to synchronise: no parameter requires grad; unfreeze what is to be trained first")
    notice_buffers(model)
    return parameters


def _token_count(tokens: Any) -> int:
    try:
        count = int(tokens)
        if count == tokens and 0 <= count < 1 << 63:
            return count
    except (TypeError, ValueError, OverflowError):
        pass
    raise ValueError(f"expected a whole number of tokens, at least 0, got {tokens!r}")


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
