"""The trainer's counters and its place in the data, for snapshots and stops."""

from __future__ import annotations

import copy
from contextlib import suppress
from pathlib import PurePath
from typing import Any

from torchdata.stateful_dataloader import StatefulDataLoader
from torchtitan.components.dataloader import ParallelAwareDataloader

from diloco._loop.toolkit import pack


class Position:
    """Keeps the trainer's counters and its position in the data.

    A snapshot crosses the network, and torchtitan's loader would unpickle its state. So this takes the plain state of
    the loader's base class. Without one it restores nothing, and the trainer reads the data up to its place.
    """

    def __init__(self, trainer: Any, dataset: str = "") -> None:
        """Notes the start of the data. Make it before a checkpoint is loaded."""
        self._trainer, self._loader, self._dataset = trainer, trainer.dataloader, dataset
        self._earlier: dict[str, Any] = {}  # the places in other datasets
        self._start = copy.deepcopy(self.state_dict().get("data"))

    def state_dict(self) -> dict[str, Any]:
        if type(self._loader).state_dict is ParallelAwareDataloader.state_dict:
            data = StatefulDataLoader.state_dict(self._loader)
            with suppress(TypeError):
                pack(data)
                state = {"trainer": self._trainer.state_dict(), "data": data, "rank": self._rank()}
                return state | {"dataset": self._dataset, "earlier": self._earlier}
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "rank" not in state:
            raise ValueError("the loader has no state of plain values, so it reads the data again up to its position")
        if state["rank"] != self._rank():
            raise ValueError(
                f"it belongs to data-parallel rank {state['rank']}, and this is rank {self._rank()}, so data may be "
                "repeated or skipped. Keep --learners and --data-ranks unchanged"
            )
        then = state.get("dataset", self._dataset)
        self._earlier = state.get("earlier", {}) | {then: state["data"]}
        place, is_later = self._earlier.pop(self._dataset, self._start), state["trainer"]["step"] > self._trainer.step
        if is_later or then != self._dataset:  # A later checkpoint wins, unless it is of other data.
            StatefulDataLoader.load_state_dict(self._loader, place or {})
        if is_later:
            self._trainer.load_state_dict(state["trainer"])

    def _rank(self) -> str:
        return f"{self._loader.dp_rank} of {self._loader.dp_world_size}"


def dataset_of(config: Any) -> str:
    """Names the data of a loader's configuration. Their folder may be moved."""
    sources = getattr(config, "sources", [config])
    return " and ".join(f"{one.dataset} {PurePath(one.dataset_path or '').name}".strip() for one in sources)
