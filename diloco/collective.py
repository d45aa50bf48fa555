"""Classic and Streaming DiLoCo inside one torchrun job, without a syncer: docs/guides/collective.md."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from torch.optim import Optimizer

from diloco import config
from diloco._dist import groups
from diloco._dist.groups import Group
from diloco._dist.parallelism import refuse_parts_as_learners
from diloco._learner.collective import CollectiveRuntime, kernels_run
from diloco._learner.options import Selection, select
from diloco._values.masters import Masters
from diloco.learner import Learner
from diloco.optimizer import DiLoCoOptimizer
from diloco.parameters import Named

_ARGUMENTS = ("group", "backend", "tokens", "masters")


class CollectiveLearner(Learner):
    """One rank of a run without a syncer: the ranks of a process group are the learners and merge among themselves.

    Args:
        named_parameters: the model, or pairs of name and tensor. Trainable floating-point and complex tensors take
            part, complex ones as their real view.
        group: a ProcessGroup, or one dimension of a DeviceMesh (`mesh["replicate"]`); default: all ranks of the job.
        backend: "gloo" or "nccl", for a new group of all ranks; without it the group's own.
        masters: see Learner.
        settings: names of the settings table, the same on every rank; default DILOCO_<NAME>, then the preset, then
            the table. `mode` is lockstep. Settings that only a syncer reads are refused.

    The constructor returns when all ranks have called it and agree; they then have rank 0's weights. Every rank must
    make the same number of steps. Raises ValueError (on all ranks, where they disagree), TypeError (unknown option),
    ConnectionError (a rank has died, or the group's timeout is over): nothing goes on after that. Training thread only.
    """

    def __init__(
        self,
        named_parameters: Named | Selection,
        group: Group | None = None,
        *,
        backend: str | None = None,
        masters: Masters = None,
        **settings: config.SettingValue,
    ) -> None:
        selection = select(named_parameters, masters)
        texts = config.environment_settings() | config.setting_texts(settings, "a collective learner", _ARGUMENTS)
        data = groups.of_learners(group, backend)
        refuse_parts_as_learners(*selection, data)
        on_device = groups.merges_on_device(data, [p.tensor for p in selection.parameters])
        control = groups.control_of(data)
        if on_device and not kernels_run(selection.parameters[0].real.device, control):
            data, on_device = groups.control_of(data), False
        runtime = CollectiveRuntime(selection, data, control, on_device, texts)
        self._begin(runtime, selection, named_parameters, masters)

    def stats(self) -> dict[str, Any]:
        """The rank's account: state, steps, tokens, merges, versions, bytes, and time spent in here and waiting."""
        return {"learner_id": self.learner_id, "rank": self.rank, "ranks": self.ranks, **self._runtime.context.counts()}

    def state_dict(self) -> dict[str, Any]:
        """This rank's part of a checkpoint: global weights, outer optimizer, versions and counters, which are equal on
        all ranks, and this rank's parameters and contributions under way. Local. Read it, do not write into it."""
        return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """All ranks at the same time, each with what it saved at the same step; the run then goes on as if it had never
        stopped. On another number of ranks, or with another rank's state, it goes on from the global weights, and work
        that was not merged yet is dropped. ValueError, on all ranks, if the states are not of one step."""
        super().load_state_dict(state_dict)

    def __repr__(self) -> str:
        return f"<diloco.CollectiveLearner rank {self.rank} of {self.ranks}>"


class CollectiveDiLoCoOptimizer(DiLoCoOptimizer):
    """DiLoCoOptimizer without a syncer: wraps `optimizer`, and the ranks of one torchrun job are the learners.

    Args:
        optimizer, model, tokens, masters: see DiLoCoOptimizer.
        group, backend, settings: see CollectiveLearner.

    Unlike DiLoCoOptimizer it waits: at fixed steps, for all ranks. `state_dict()` holds the global weights, the outer
    optimizer and this rank's parameters too; every rank saves its own, and load_state_dict is called by all ranks.
    """

    def __init__(
        self,
        optimizer: Optimizer | Sequence[Optimizer],
        model: Named,
        group: Group | None = None,
        *,
        backend: str | None = None,
        masters: Masters = None,
        tokens: Callable[[], int] | None = None,
        **settings: config.SettingValue,
    ) -> None:
        self._wrap(
            optimizer,
            model,
            tokens,
            lambda chosen: CollectiveLearner(chosen, group, backend=backend, masters=masters, **settings),
            masters,
        )

    @property
    def learner(self) -> CollectiveLearner:
        return cast(CollectiveLearner, super().learner)
