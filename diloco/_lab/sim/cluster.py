"""VirtualCluster: csrc/diloco/sim/cluster.h with torch modules as learners."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from diloco._base.config import SettingValue, setting_texts
from diloco._lab.native import _C_lab
from diloco._lab.sim.types import LearnerSpec, Ledger, Member, Merge
from diloco._learner.inner_step import InnerStep
from diloco._model.parameters import collect

Parameters = nn.Module | dict[str, Tensor]
_ARGUMENTS = ("learners", "model", "layout", "begin", "step", "settings", "seed", "delay_s", "bytes_per_s", "merge_s")
_DTYPES = {torch.float32: "float32", torch.bfloat16: "bfloat16", torch.float16: "float16"}


class VirtualCluster:
    """Runs a syncer and learners in virtual time, on one thread.

    Pass `model`, a function from a learner's number to a new module, or `layout`, a mapping from names to shapes.
    `begin` is called at each start of a learner, and `step` for each of its steps. Both get the learner's number and
    its module, or with `layout` its tensors by name. `step` returns the step's tokens, or None for those of the
    LearnerSpec. Without `step`, the parameters move towards the LearnerSpec's `target` at `learning_rate`.

    The optimizers that train a module are found after `begin`, or else after the first `step`. With `scale_inner`,
    their updates are scaled as those of a real learner are.

    A module's parameters may be float32, bfloat16 or float16. Those of 16 bits show an adoption at their learner's next
    step, or when `run_until` returns.

    Without `framing`, headers and control messages take no time on a link, as they hardly do beside a large model.

    Callbacks may read the cluster but not run it. If one raises, the exception propagates, and the cluster is unusable
    afterwards.
    """

    def __init__(
        self,
        learners: Sequence[LearnerSpec],
        *,
        model: Callable[[int], nn.Module] | None = None,
        layout: Mapping[str, Sequence[int]] | None = None,
        begin: Callable[[int, Any], None] | None = None,
        step: Callable[[int, Any], int | None] | None = None,
        settings: Mapping[str, SettingValue] | None = None,
        seed: int = 1,
        delay_s: float = 0.01,
        bytes_per_s: float = 0.0,
        merge_s: float = 0.01,
        payload_memory_bytes: int = 1 << 30,
        learning_rate: float = 0.05,
        keeps_state: bool = False,
        framing: bool = True,
        **more_settings: SettingValue,
    ) -> None:
        if (model is None) == (layout is None):
            raise TypeError("VirtualCluster expects either model or layout")
        if model is not None and step is None:
            raise TypeError("VirtualCluster with a model expects step, which trains it")
        if not learners or len({spec.id for spec in learners}) != len(learners):
            raise ValueError(f"expected learners with ids of their own, got {[spec.id for spec in learners]}")
        self.specs = tuple(learners)
        self._model, self._begin, self._step = model, begin, step
        if model is not None:
            self._shapes = _layout_of(model(0))
        else:
            self._shapes = [(name, list(shape), "float32", []) for name, shape in (layout or {}).items()]
        self._names = [name for name, *_ in self._shapes]
        self._held: list[Parameters] = [{} for _ in self.specs]
        # The cluster's arrays are float32, so a 16-bit parameter cannot be a view of its array. These are such pairs.
        self._copied: list[list[tuple[Tensor, Tensor]]] = [[] for _ in self.specs]
        self._inner_steps: dict[int, InnerStep] = {}
        self._lack_optimizers: set[int] = set()  # the learners whose first step may still make one
        self._past: list[Ledger] = [Ledger() for _ in self.specs]
        self._fragment_count = 0  # as last known while the syncer was alive
        self._merge_lines: list[dict[str, Any]] = []
        self._records: list[str] = []
        self._in_callback = False

        def link_of(spec: LearnerSpec) -> tuple[float, float, float]:
            down = bytes_per_s if spec.bytes_per_s is None else spec.bytes_per_s
            up = down if spec.up_bytes_per_s is None else spec.up_bytes_per_s
            return delay_s if spec.delay_s is None else spec.delay_s, up, down

        self.cluster = _C_lab.VirtualCluster(
            setting_texts({**(settings or {}), **more_settings}, "VirtualCluster", _ARGUMENTS),
            self._shapes,
            [
                (s.id, s.step_s, s.start_s, s.tokens_per_step, s.jitter, s.target, list(s.pauses), link_of(s))
                for s in self.specs
            ],
            seed,
            delay_s,
            bytes_per_s,
            merge_s,
            payload_memory_bytes,
            learning_rate,
            step is not None,
            keeps_state,
            framing,
        )

    # ---- time and faults ----

    def run_until(self, t: float) -> None:
        """Runs what happens until `t`, in seconds of the virtual clock."""
        if not math.isfinite(t):
            raise ValueError(f"run_until expects a finite time, got {t}")
        self._not_in_callback()
        for learner in range(len(self.specs)):
            self._to_cluster(learner)
        try:
            self.cluster.run_until(t, self._begin_incarnation, self._train if self._step else None)
        finally:
            for learner in range(len(self.specs)):
                self._from_cluster(learner)

    @property
    def now(self) -> float:
        return self.cluster.now()

    def kill_learner(self, learner: int) -> None:
        """Simulates SIGKILL, which resets its connections."""
        self._not_in_callback()
        if not self.cluster.learner_alive(learner):  # IndexError for one that does not exist
            return
        self._past[learner] = self._account(learner)
        self.cluster.kill_learner(learner)
        self._let_go(learner)

    def start_learner(self, learner: int) -> None:
        """Restarts a dead learner with a new module."""
        self._not_in_callback()
        if self.cluster.learner_alive(learner):
            raise ValueError(f"learner {learner} is alive; kill it first")
        self._let_go(learner)
        self.cluster.start_learner(learner, self._begin_incarnation)

    def freeze_learner(self, learner: int, frozen: bool = True) -> None:
        """Simulates SIGSTOP or SIGCONT. A frozen learner is silent, with its connections open."""
        self._not_in_callback()
        self.cluster.freeze_learner(learner, frozen)

    def partition_learner(self, learner: int, cut_off: bool = True) -> None:
        """Silently holds back the learner's messages in both directions."""
        self._not_in_callback()
        self.cluster.partition_learner(learner, cut_off)

    def poison(self, learner: int) -> None:
        """Makes the learner's parameters NaN at its next step."""
        self._not_in_callback()
        self.cluster.poison(learner)

    def kill_syncer(self) -> None:
        self._not_in_callback()
        self._fragment_count = len(self.cluster.fragments()) or self._fragment_count
        self.cluster.kill_syncer()

    def start_syncer(self) -> None:
        """Starts a new syncer. It has no state, unless the cluster was made with `keeps_state`."""
        self._not_in_callback()
        self.cluster.start_syncer()

    def stop_syncer(self, give_up_after_s: float = 10.0) -> None:
        """Simulates SIGTERM."""
        self._not_in_callback()
        self.cluster.stop_syncer(give_up_after_s)

    # ---- views ----

    @property
    def syncer_alive(self) -> bool:
        return self.cluster.syncer_alive()

    def alive(self, learner: int) -> bool:
        return self.cluster.learner_alive(learner)

    def status(self) -> dict[str, Any] | None:
        """Returns what `diloco status --json` shows, or None while the syncer is dead."""
        text = self.cluster.status_json()
        return json.loads(text) if text else None

    def records(self) -> list[str]:
        """Returns the event log of all syncer processes so far."""
        new = self.cluster.records(len(self._records))
        self._records += new
        self._merge_lines += [line for line in map(json.loads, new) if line["event"] == "merge"]
        return self._records

    def merges(self) -> list[Merge]:
        self.records()
        merges = []
        for line, told in zip(self._merge_lines, self.cluster.merges(), strict=True):
            fragment, version, at, syncer_incarnation, reason, lost, members = told
            merges.append(
                Merge(
                    fragment=fragment,
                    version=version,
                    at=at,
                    clock=line["clock"],
                    reason=reason,
                    delta_norm=line["delta_norm"],
                    syncer_incarnation=syncer_incarnation,
                    lost=lost != 0,
                    share=line["share"],
                    members=tuple(
                        Member(learner, incarnation, start, end, written["steps"], weight)
                        for (learner, incarnation, start, end, weight), written in zip(
                            members, line["members"], strict=True
                        )
                    ),
                )
            )
        return merges

    def log_lines(self) -> list[str]:
        return self.cluster.log_lines()

    def steps(self, learner: int) -> int:
        """Returns the steps of the learner's current incarnation."""
        return self.cluster.steps(learner)

    def longest_hold(self, learner: int) -> float:
        """Returns the learner's longest wait at a boundary in lockstep, in virtual seconds."""
        return self.cluster.longest_hold(learner)

    def merged_fraction(self, learner_id: str) -> float:
        """Returns the merged share of a learner's tokens, over all its incarnations and fragments."""
        return self.cluster.merged_fraction(learner_id)

    def ledger(self, learner: int | str) -> Ledger:
        """Returns the token ledger of a learner, given by number or id, over all its incarnations."""
        names = [spec.id for spec in self.specs]
        if isinstance(learner, str):
            learner = names.index(learner)
        total = self._account(learner)
        name = names[learner]
        total.merged = sum(
            member.end - member.start
            for merge in self.merges()
            if not merge.lost
            for member in merge.members
            if member.learner == name
        )
        rest = total.processed - total.merged - sum(total.discarded.values())
        if self.alive(learner):
            total.open = rest
        elif rest > 0:
            total.discarded["lost"] = total.discarded.get("lost", 0) + rest
        return total

    def fragments(self) -> list[tuple[list[str], int]]:
        """Returns the names of the tensors and number of elements of each fragment, as the syncer has planned them."""
        return [([self._names[i] for i in tensors], numel) for tensors, numel in self.cluster.fragments()]

    def peak_payload_bytes(self) -> int:
        """Returns the peak memory that the syncer used for contributions."""
        return self.cluster.peak_payload_bytes()

    def parameters(self, learner: int) -> dict[str, Tensor]:
        """Returns a copy of a learner's parameters, which is empty while it is dead."""
        return dict(zip(self._names, self.cluster.parameters(learner), strict=False))

    def global_parameters(self) -> dict[str, Tensor]:
        """Returns a copy of the syncer's weights, which is empty until it has some."""
        return dict(zip(self._names, self.cluster.global_parameters(), strict=False))

    def check(self) -> list[str]:
        """Returns one sentence for each violated invariant."""
        return self.cluster.check()

    # ---- inside ----

    def _not_in_callback(self) -> None:
        if self._in_callback:
            raise RuntimeError(
                "begin and step may read the cluster, but not run or change it; do that between two run_until"
            )

    @contextmanager
    def _callback(self, learner: int) -> Iterator[None]:
        self._from_cluster(learner)
        self._in_callback = True
        try:
            yield
        finally:
            self._in_callback = False
        self._to_cluster(learner)

    def _to_cluster(self, learner: int) -> None:
        for parameter, array in self._copied[learner]:
            array.copy_(parameter.data)

    def _from_cluster(self, learner: int) -> None:
        for parameter, array in self._copied[learner]:
            parameter.data.copy_(array)

    def _begin_incarnation(self, learner: int, views: list[Tensor]) -> None:
        held: Parameters
        self._copied[learner] = []
        if self._model is not None:
            module = self._model(learner)
            with torch.no_grad():
                for parameter, view in zip(collect(module), views, strict=True):
                    view.copy_(parameter.tensor)
                    if parameter.tensor.dtype == view.dtype:
                        parameter.tensor.data = view
                    else:
                        self._copied[learner].append((parameter.tensor, view))
            held = module
        else:
            held = dict(zip(self._names, views, strict=True))
        self._held[learner] = held
        if self._begin is not None:
            with self._callback(learner):
                self._begin(learner, held)
        if isinstance(held, nn.Module):
            hear, tell = partial(self.cluster.inner_scale, learner), partial(self.cluster.report_optimizer, learner)
            self._inner_steps[learner] = InnerStep(hear, tell)
            if not self._inner_steps[learner].find(list(held.parameters())):
                self._lack_optimizers.add(learner)

    def _train(self, learner: int) -> int | None:
        assert self._step is not None
        held, inner_step = self._held[learner], self._inner_steps.get(learner)
        if inner_step:
            inner_step.prepare()
        with self._callback(learner):
            tokens = self._step(learner, held)
        if inner_step and isinstance(held, nn.Module):
            if learner in self._lack_optimizers:
                self._lack_optimizers.remove(learner)
                inner_step.find(list(held.parameters()))
            inner_step.count()
            inner_step.report()
        return tokens

    def _let_go(self, learner: int) -> None:
        """Gives a learner's module a copy of its values, because the native arrays end with the incarnation."""
        held = self._held[learner]
        for tensor in held.values() if isinstance(held, dict) else held.parameters():
            tensor.data = tensor.data.clone()
        self._held[learner], self._copied[learner] = {}, []

    def _account(self, learner: int) -> Ledger:
        """Returns the processed and discarded tokens of all of a learner's incarnations."""
        stats = self.cluster.stats(learner)
        before = self._past[learner]
        total = Ledger(processed=before.processed, discarded=dict(before.discarded))
        if stats is not None:
            self._fragment_count = len(self.cluster.fragments()) or self._fragment_count
            total.processed += stats["tokens"] * self._fragment_count
            for reason, tokens in stats["discarded"].items():
                total.discarded[reason] = total.discarded.get(reason, 0) + tokens
        return total


def _layout_of(module: nn.Module) -> list[tuple[str, list[int], str, list[str]]]:
    parameters = collect(module)
    for parameter in parameters:
        if parameter.tensor.dtype not in _DTYPES or parameter.tensor.device.type != "cpu":
            raise ValueError(
                f"parameter '{parameter.name}' is {parameter.tensor.dtype} on {parameter.tensor.device}; expected "
                "float32, bfloat16 or float16 on the CPU"
            )
    return [(p.name, list(p.tensor.shape), _DTYPES[p.tensor.dtype], p.aliases) for p in parameters]
