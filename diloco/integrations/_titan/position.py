"""The engine's counters and its place in the data, for snapshots and stops."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from pathlib import PurePath
from pickle import Unpickler, UnpicklingError, dumps
from typing import Any, NoReturn

from diloco._base.errors import refused
from diloco._base.launch import this_launch
from diloco._loop.toolkit import of_this_learner, pack
from diloco.integrations._frameworks.torchtitan import TORCHTITAN

VERSION = "the version of torchtitan"  # in a learner's description of its script
_PICKLED = "#pickled"


def refuse_run_of_other_version() -> None:
    """Each minor version of torchtitan has its own names of weights, checkpoints and places in the data."""
    run, then = of_this_learner(), ""
    with suppress(OSError, ValueError):
        then = json.loads(run.description(this_launch().learner_id).read_text()).get(VERSION, "") if run else ""
    if then and not then.startswith(f"{TORCHTITAN.oldest}."):
        raise refused(
            "refused-layout",
            f"this run was trained with torchtitan {then}, whose weights and places in the data {TORCHTITAN.oldest} "
            "cannot load. Finish it with the versions of torchtitan and diloco that began it, or choose another --out "
            "for a new run. `diloco export` still gives its model",
        )


class _PlainValues(Unpickler):
    """Builds only numbers, texts and containers, so it runs no code."""

    def find_class(self, module: str, name: str, /) -> NoReturn:
        raise UnpicklingError(f"expected plain values, got {module}.{name}")


def _opened(one: Any) -> Any:
    """Opens a pickle that the loader has made in this process. One with other values gives what cannot be stored."""
    try:
        return {_PICKLED: _PlainValues(BytesIO(one)).load()} if isinstance(one, bytes) else one
    except UnpicklingError:
        return object()


def place_of(loader: Any) -> Any:
    """Returns a loader's state without pickles, since it crosses the network and torchtitan would unpickle them."""
    return _changed(loader.state_dict(), _opened)


def load_place(loader: Any, place: Any) -> None:
    def pickled(one: Any) -> Any:
        if isinstance(one, bytes):
            raise ValueError("expected a place in the data of plain values, got bytes that torchtitan would unpickle")
        return dumps(one[_PICKLED]) if isinstance(one, dict) and _PICKLED in one else one

    if place:
        loader.load_state_dict(_changed(place, pickled))


def _changed(tree: Any, change: Callable[[Any], Any]) -> Any:
    if (changed := change(tree)) is not tree:
        return changed
    if isinstance(tree, dict):
        return {key: _changed(one, change) for key, one in tree.items()}
    return type(tree)(_changed(one, change) for one in tree) if type(tree) in (list, tuple) else tree


class Position:
    """Restores nothing if the loader has no state of plain values. The trainer then reads the data up to its place."""

    def __init__(self, engine: Any, loader: Any, rank: str, dataset: str = "") -> None:
        """Notes the start of the data. Make it before a checkpoint is loaded."""
        self._engine, self._loader, self._rank, self._dataset = engine, loader, rank, dataset
        self._earlier: dict[str, Any] = {}  # the places in other datasets
        self._start = self.state_dict().get("place")

    def state_dict(self) -> dict[str, Any]:
        with suppress(TypeError):
            pack(place := place_of(self._loader))
            state = {"trainer": self._engine.state_dict(), "place": place, "rank": self._rank}
            return state | {"dataset": self._dataset, "earlier": self._earlier}
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if "place" not in state:
            raise ValueError("it has no place that this loader can load, which reads the data again up to its position")
        if state["rank"] != self._rank:
            raise ValueError(
                f"it belongs to data-parallel rank {state['rank']}, and this is rank {self._rank}, so data may be "
                "repeated or skipped. Keep --learners and --data-ranks unchanged"
            )
        self._earlier = state["earlier"] | {state["dataset"]: state["place"]}
        place = self._earlier.pop(self._dataset, self._start)
        is_later = state["trainer"]["step"] > self._engine.num_completed_steps
        if is_later or state["dataset"] != self._dataset:  # A later checkpoint wins, unless it is of other data.
            load_place(self._loader, place)
        if is_later:
            self._engine.load_state_dict(state["trainer"])


def dataset_of(config: Any) -> str:
    """Names the data of a loader's configuration. Their folder may be moved."""
    if (source := getattr(config, "source", None)) is None:
        parts = getattr(config, "datasets", [config.dataset] if hasattr(config, "dataset") else [])
        return " and ".join(map(dataset_of, parts)) or type(config).__qualname__
    files = getattr(source, "load_dataset_kwargs", {}).get("data_files", "")
    words = [*getattr(source, "patterns", ()), *(getattr(source, key, "") for key in ("path", "name", "split")), files]
    return " ".join(PurePath(word).name for word in words if word and isinstance(word, str))
