"""Gives what earlier releases have stored as checkpoints the present form. Nothing writes these formats any more.

0.2.0   STORE-rank-R.safetensors                    a learner's state
0.3.0   STORE/NAME/part-R.safetensors and .json     a learner's state, or a site's copy of the weights
0.3.0   STORE.recent.safetensors                    a learner's own objects at its last sync
"""

from __future__ import annotations

import base64
import json
import os
import re
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from diloco._base.safetensors import read_head
from diloco._checkpoint.manifest import OPTIMIZER, OWN, SCHEDULE, WEIGHTS, Checkpoint, Manifest, Object, read_fields

_RECENT = ".recent.safetensors"
_STAND_INS = ("Stretched", "Schedule")


def files_beside(store: Path) -> list[Path]:
    """Lists the checkpoints of a store that lie outside its directory."""
    return [file for ending in (_RECENT, "-rank-0.safetensors") if os.path.exists(file := Path(f"{store}{ending}"))]


def is_released(path: Path) -> bool:
    return path.suffix == ".safetensors" or (path / "part-0.json").exists()


def read(path: Path) -> Checkpoint:
    """Reads a checkpoint of a released format.

    Raises FileNotFoundError if the checkpoint is incomplete, and ValueError if it is damaged.
    """
    try:
        if path.name.endswith(_RECENT):  # It names no step, and was removed when a later state was stored.
            return Checkpoint(path, [Manifest({OWN: Object(path, None)}, {"step": sys.maxsize}, 1)])
        return Checkpoint(path, _of_single_files(path) if path.is_file() else _of_parts(path))
    except (LookupError, TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"'{path}' cannot be used: {error}") from None


def with_versions(stored: Sequence[tuple[int, Sequence[int]]]) -> list[Sequence[int]]:
    """Takes the steps and versions of a learner's stored states, and returns the versions without gaps.

    Release 0.3.0 recorded none. Such a state gets the newest version that was stored by its step.
    """
    known = [(step, list(version)) for step, version in stored if version]
    return [version or max((one for at, one in known if at <= step), default=[0, 0]) for step, version in stored]


def optimizer_part(part: dict[str, Any], kinds: Mapping[str, str]) -> dict[str, Any]:
    """Completes a rank's part of the optimizer's state. `kinds` are those of the present shared objects, by name.

    Up to release 0.5.0 its outline named two classes of diloco that stood in for the schedulers of --trainer. The
    first snapshots did not count their `life_tokens`, so all their unmerged steps count again.
    """
    outline = {"masters": []} | part["outline"]
    renamed = {name: kinds.get(name, kind) for name, kind in outline["shared"].items() if kind in _STAND_INS}
    return {"life_tokens": sys.maxsize} | part | {"outline": outline | {"shared": outline["shared"] | renamed}}


def without_origin(stage: str) -> str:
    """Takes a stored text that describes a run's dataset. Up to release 0.5.0 that named the run's origin too."""
    return re.sub(r", after \d+ samples and [\d.]+ of the schedule", "", stage)


def own_states(
    objects: Mapping[str, Object], rank: int, unpack: Callable[[bytes | Path], Any]
) -> tuple[dict[str, Any], int] | None:
    """Decodes the file with all own objects, if there is one. Returns this rank's states, and the number of ranks."""
    if OWN not in objects:
        return None
    content = unpack(objects[OWN].file)
    if isinstance(content, dict):
        return unpack(content["own"]), content["ranks"]
    try:
        texts = content[rank % len(content)]
        return {name: unpack(zlib.decompress(base64.b64decode(text))) for name, text in texts.items()}, len(content)
    except zlib.error as error:
        raise ValueError(f"it is damaged ({error})") from None


def _of_parts(folder: Path) -> list[Manifest]:
    ranks, manifests = max(1, read_fields(folder / "part-0.json", 1)["parts"]), []
    for rank in range(ranks):
        fields = read_fields(folder / f"part-{rank}.json", 1)
        part = Object(folder / f"part-{rank}.safetensors", str(fields["sha256"]))
        manifest = _of_learner(part) if folder.name.startswith("state@") else Manifest({WEIGHTS: part}, fields, ranks)
        generation = round(1000 * float(fields["time"]))  # That time never went back.
        manifests.append(manifest._replace(generation=generation))
    return manifests


def _of_single_files(first: Path) -> list[Manifest]:
    stem, ranks = first.name.removesuffix("0.safetensors"), _of_learner(Object(first, None)).ranks
    manifests = [_of_learner(Object(first.with_name(f"{stem}{rank}.safetensors"), None)) for rank in range(ranks)]
    if len({(one.metadata["incarnation"], one.metadata["step"]) for one in manifests}) > 1:
        raise ValueError("its ranks did not stop at the same step")
    return manifests


def _of_learner(state: Object) -> Manifest:
    """Takes the metadata from the plain values at the top of a serialised state."""
    head, start = read_head(state.file)
    begin, end = head["tree"]["data_offsets"]
    with state.file.open("rb") as file:
        file.seek(start + begin)
        top = {key: value for _, key, value in json.loads(file.read(end - begin))[1:]}
    metadata = {"step": top["steps"], "trained": top["trained"], "incarnation": top["life"]}
    return Manifest(dict.fromkeys((OPTIMIZER, SCHEDULE, OWN), state), metadata, top["ranks"])
