"""Fills a form with exported weights. Only a piece of a tensor is in memory at a time, or the files are mapped."""

from __future__ import annotations

import json
import math
import shlex
import shutil
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from diloco._checkpoint.atomic import replace_text, sync
from diloco._checkpoint.export.form import Entry, read_form, untrained_file
from diloco._checkpoint.export.splice import Stored, metadata_of, splice, tensors_in

_LIST = ".diloco-files"  # It names the files that the next export may replace or remove.
_DRAFT = ".diloco-draft-"


def is_ours(folder: Path) -> bool:
    return (folder / _LIST).exists()


def is_free(folder: Path) -> bool:
    """Whether writing there replaces nothing that the user has put there or changed."""
    if not folder.is_dir():
        return not folder.exists()
    if not is_ours(folder):
        return all(one.name.startswith(_DRAFT) for one in folder.iterdir())
    return all(one.stat().st_mtime <= (folder / _LIST).stat().st_mtime for one in _listed(folder))


def _listed(folder: Path) -> list[Path]:
    names = (folder / _LIST).read_text().splitlines() if is_ours(folder) else []
    return [one for one in folder.iterdir() if one.name in names]


@contextmanager
def draft_in(folder: Path) -> Iterator[Path]:
    """A temporary directory on the folder's disk."""
    is_new = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    for left in folder.glob(f"{_DRAFT}*"):  # by a process that was killed
        shutil.rmtree(left, ignore_errors=True)
    try:
        with tempfile.TemporaryDirectory(prefix=_DRAFT, dir=folder) as draft:
            yield Path(draft)
    finally:
        if is_new:
            with suppress(OSError):
                folder.rmdir()


def fill(form_file: Path, exported: Path, folder: Path, draft: Path) -> str:
    """Returns a sentence that says how to load the folder. Raises OSError or ValueError."""
    (made := draft / "made").mkdir()
    form = read_form(form_file, made)
    held = tensors_in(exported)
    held |= {alias: held[name] for alias, name in metadata_of(exported).items() if name in held}
    held = (tensors_in(untrained_file(form_file, form)) if form.untrained else {}) | held
    weights = made / ("adapter_model.safetensors" if form.kind == "peft" else "model.safetensors")
    splice(weights, {key: _part_of(held.get(entry.source), entry) for key, entry in form.entries.items()}, {})
    if form.kind in ("lightning", "dcp"):
        _to_checkpoint(form.kind, weights.rename(draft / "mapped.safetensors"), made)
    _move(made, folder)
    path = json.dumps(str(folder / "model.ckpt" if form.kind == "lightning" else folder), ensure_ascii=False)
    path = shlex.quote(str(folder.absolute())) if form.kind == "dcp" else path
    return f"Load the model with {form.load.replace('PATH', path)}"


def _part_of(stored: Stored | None, entry: Entry) -> Stored:
    if stored is None or not (entry.part or stored.shape == entry.shape):
        got = stored.shape if stored else "none"
        raise ValueError(f"expected a tensor '{entry.source}' of shape {entry.shape} among the weights, got {got}")
    if not entry.part:
        return stored
    (whole,) = stored.ranges
    (first, length, block), numel = entry.part, math.prod(stored.shape)
    if not 0 < first + length <= block <= numel or numel % block or numel // block * length != math.prod(entry.shape):
        raise ValueError(f"expected a part of '{entry.source}' with the shape {entry.shape}, got {entry.part}")
    first, length, block = (count * len(whole) // numel for count in entry.part)
    return stored._replace(shape=entry.shape, ranges=[range(at, at + length) for at in whole[first::block]])


def _to_checkpoint(kind: str, weights: Path, made: Path) -> None:
    import torch
    from safetensors.torch import load_file
    from torch.distributed.checkpoint.api import CheckpointException
    from torch.distributed.checkpoint.state_dict_saver import save

    try:
        if kind == "lightning":
            rest = _hyperparameters(made / "model.ckpt")
            torch.save(rest | {"state_dict": load_file(weights)}, made / "model.ckpt")
        else:
            with warnings.catch_warnings(action="ignore"):  # torch remarks that this is one process.
                save(load_file(weights), checkpoint_id=made, no_dist=True)
    except (RuntimeError, CheckpointException) as error:  # That is how torch reports a full disk.
        raise ValueError(f"torch could not write the checkpoint ({str(error).strip().splitlines()[-1]})") from None


def _hyperparameters(file: Path) -> dict[str, object]:
    """Reads Lightning's checkpoint without weights, and accepts only plain values and tensors."""
    import torch

    try:
        return {**torch.load(file, map_location="cpu", weights_only=True)}
    except Exception as error:  # The file may come from another site, and torch's reader raises errors of any kind.
        raise ValueError(f"expected a dictionary of plain values in {file.name} ({type(error).__name__})") from None


def _move(made: Path, folder: Path) -> None:
    """Files that the user has added stay."""
    new = {one.name for one in made.iterdir()}
    for one in made.rglob("*"):
        sync(one)
    for one in _listed(folder):
        if one.is_dir() or one.name not in new:
            shutil.rmtree(one) if one.is_dir() else one.unlink()
    replace_text(folder / _LIST, "".join(f"{name}\n" for name in sorted(new)))
    for name in new:
        (made / name).replace(folder / name)
    sync(folder)
