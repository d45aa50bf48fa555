"""Classic and Streaming DiLoCo inside one torchrun job, without a syncer: docs/reference/learners.md."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from torch.optim import Optimizer

from diloco._base import config
from diloco._learner.collective import CollectiveRuntime, kernels_run
from diloco._learner.options import Selection, select
from diloco._model.dist import groups
from diloco._model.dist.groups import Group
from diloco._model.dist.parallelism import refuse_parts_as_learners
from diloco._model.parameters import Named
from diloco._model.values.masters import Masters
from diloco._model.values.untrained import LocalBuffers
from diloco.learner import Learner
from diloco.optimizer import DiLoCoOptimizer

_ARGUMENTS = ("group", "backend", "tokens", "masters", "local_buffers")


class CollectiveLearner(Learner):
    """One rank of a run without a syncer. The ranks of a process group are the learners, and merge among themselves.

    The constructor returns when all ranks have called it and agree. They then have rank 0's weights. Every rank must
    make the same number of steps, on one thread.

    Args:
        named_parameters: The model, or pairs of name and tensor.
        group: A ProcessGroup, or one dimension of a DeviceMesh. The default is all ranks of the job.
        backend: "gloo" or "nccl" creates a new group of all ranks with that backend.
        masters: As for `Learner`.
        local_buffers: As for `Learner`.
        **settings: Settings, which must be equal on all ranks. The defaults come from `DILOCO_*` variables and the
            preset, which is auto or that of a loaded state. `mode` is lockstep, and settings that only a syncer reads
            are refused.

    Raises:
        ValueError: The ranks disagree. All of them raise it.
        TypeError: A setting is unknown.
        ConnectionError: A rank has died, or the group has timed out. The run cannot continue.
    """

    def __init__(
        self,
        named_parameters: Named | Selection,
        group: Group | None = None,
        *,
        backend: str | None = None,
        masters: Masters = None,
        local_buffers: LocalBuffers = False,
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
        runtime = CollectiveRuntime(selection, data, control, on_device, texts, local_buffers)
        self._begin(runtime, selection, named_parameters, masters)

    def stats(self) -> dict[str, Any]:
        """Returns this rank's state, steps, tokens, merges, versions, traffic, and the time that it was blocked."""
        return {"learner_id": self.learner_id, "rank": self.rank, "ranks": self.ranks, **self._runtime.context.stats()}

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's checkpoint, without waiting for other ranks. Do not modify it.

        The global weights, outer optimizer and versions in it are equal on all ranks. The parameters, counters and
        contributions in flight are this rank's.
        """
        return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads a checkpoint. All ranks call this together, each with the state that it saved at the same step.

        With another number of ranks or another rank's state, training continues from the global weights, and unmerged
        updates are dropped. If the states are from different steps, all ranks raise ValueError.
        """
        super().load_state_dict(state_dict)

    def __repr__(self) -> str:
        return f"<diloco.CollectiveLearner rank {self.rank} of {self.ranks}>"


class CollectiveDiLoCoOptimizer(DiLoCoOptimizer):
    """A `DiLoCoOptimizer` without a syncer, whose learners are the ranks of one torchrun job.

    It waits for all ranks at fixed steps. Every rank saves its own `state_dict()`, which includes the global weights,
    the outer optimizer and the rank's parameters. All ranks load together.

    `optimizer`, `model`, `tokens` and `masters` are as for `DiLoCoOptimizer`. `group`, `backend`, `local_buffers` and
    the settings are as for `CollectiveLearner`.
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
        local_buffers: LocalBuffers = False,
        **settings: config.SettingValue,
    ) -> None:
        self._wrap(
            optimizer,
            model,
            tokens,
            lambda chosen: CollectiveLearner(
                chosen, group, backend=backend, masters=masters, local_buffers=local_buffers, **settings
            ),
            masters,
        )

    @property
    def learner(self) -> CollectiveLearner:
        return cast(CollectiveLearner, super().learner)
