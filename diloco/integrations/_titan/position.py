"""The trainer's counters and its place in the data, for snapshots and stops."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from torchdata.stateful_dataloader import StatefulDataLoader
from torchtitan.components.dataloader import ParallelAwareDataloader

from diloco.recovery.parcel import pack


class Position:
    """A snapshot crosses the network, and torchtitan's loader would unpickle its state. So this takes the plain state
    of the loader's base class. Without one it restores nothing, and the trainer reads the data up to its place."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._loader = trainer, trainer.dataloader

    def state_dict(self) -> dict[str, Any]:
        if type(self._loader).state_dict is ParallelAwareDataloader.state_dict:
            data = StatefulDataLoader.state_dict(self._loader)
            with suppress(TypeError):
                pack(data)
                return {"trainer": self._trainer.state_dict(), "data": data, "rank": self._rank()}
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "rank" not in state:
            raise ValueError("the loader has no state of plain values, so it reads the data again up to its position")
        if state["rank"] != self._rank():
            raise ValueError(
                f"it belongs to data-parallel rank {state['rank']}, and this is rank {self._rank()}, so data may be "
                "repeated or skipped. Keep --learners and --data-ranks unchanged"
            )
        if state["trainer"]["step"] > self._trainer.step:  # A later checkpoint wins.
            StatefulDataLoader.load_state_dict(self._loader, state["data"])
            self._trainer.load_state_dict(state["trainer"])

    def _rank(self) -> str:
        return f"{self._loader.dp_rank} of {self._loader.dp_world_size}"
