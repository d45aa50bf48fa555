"""Makes every version of a run again, from its event log and what `diloco-syncer --capture` kept."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch

from diloco._base.display.command import ProgressLine
from diloco._base.safetensors import lay_out
from diloco._checkpoint.atomic import replacing
from diloco._model.native import _C
from diloco._model.parameters import dtype_name
from diloco._model.values.forms import Stored, restored
from diloco._tools.replay.rounds import Event


def replay(
    events: list[Event], capture: str, threads: int = 1, until: int | None = None, explained: int | None = None
) -> tuple[dict[str, Any], _C.Replay]:
    """Replays the log up to the event `until`.

    The report counts the `versions` that are the same, the `lives` of the syncer, and the `missing` versions that could
    not be made. `trouble` is the first of those, or the first difference, after which nothing can be compared.
    `cosines` are those of the members of the merge `explained`.
    """
    machine = _C.Replay(capture, threads)
    report: dict[str, Any] = {"versions": 0, "lives": 0, "missing": 0, "trouble": None, "cosines": None}
    events = events if until is None else events[: until + 1]
    progress = ProgressLine(len(events))
    for at, event in enumerate(events):
        report["lives"] += event["event"] == "start" and event.get("shard", [0])[0] == 0
        kind, why, cosines = machine.take(json.dumps(event), at == explained)
        report["versions"] += kind == "same"
        report["missing"] += kind == "not captured"
        if at == explained and kind == "same":
            report["cosines"] = cosines
        if kind == "differs" or (why and not report["trouble"]):
            where = {"round": event.get("round"), "fragment": event["fragment"], "version": event["version"]}
            report["trouble"] = {"kind": kind, "text": why, **where}
        if kind == "differs":
            break
        progress.at(at + 1, f"{at + 1} of {len(events)} lines")
    return report, machine


def text(report: dict[str, Any], capture: str) -> str:
    """Formats the verdict for a terminal."""
    incarnations = f" of {report['lives']} syncer processes" if report["lives"] > 1 else ""
    lines = [f"{report['versions']} versions{incarnations} made again, bit for bit"]
    trouble = report["trouble"]
    if trouble is None:
        return lines[0]
    epoch, n = trouble["version"]
    made_by = "first weights" if trouble["round"] is None else f"round {trouble['round']}"
    place = f"{made_by}, fragment {trouble['fragment']}, version {epoch}.{n}"
    if trouble["kind"] == "differs":
        lines.append(f"DIFFERS in {place}: {trouble['text']}")
    elif report["versions"] == 0:
        lines.append(f"{capture} is the capture of another run, or empty: {trouble['text']} ({place})")
    else:
        lines.append(f"{report['missing']} versions cannot be made again, the first in {place}: {trouble['text']}")
    return "\n".join(lines)


def save_weights(machine: _C.Replay, path: Path) -> None:
    """Saves the replayed weights by name in f32. A .safetensors file has tied tensors once."""
    made = [
        (name, tensor, aliases, dtype_name(tensor.dtype)) for name, tensor, aliases, _ in restored(machine.weights())
    ]
    if not made:
        raise ValueError(
            f"--out {path}: not every fragment has weights where the replay ends; choose a round by --until"
        )
    if path.suffix == ".safetensors":
        return write_safetensors(path, made)
    torch.save({name: tensor for own, tensor, aliases, _ in made for name in (own, *aliases)}, path)


def write_safetensors(path: Path, weights: Iterable[Stored]) -> None:
    """Writes each tensor once, in its parameter's dtype.

    Other names of a tied one are in the metadata, as `safetensors.torch.save_model` has them and `load_model` wants
    them. One tensor at a time is in memory twice.
    """
    by_name = {name: (tensor, getattr(torch, dtype), aliases) for name, tensor, aliases, dtype in restored(weights)}
    head, places = lay_out(
        {name: (dtype, tensor.shape) for name, (tensor, dtype, _) in by_name.items()},
        {alias: name for name, (_, _, aliases) in by_name.items() for alias in aliases},
    )
    with replacing(path) as draft, draft.open("wb") as out:
        out.write(head)
        for tensor, dtype, _ in (by_name[name] for name in places):
            out.write(tensor.to(dtype).reshape(-1).view(torch.uint8).numpy().data)
