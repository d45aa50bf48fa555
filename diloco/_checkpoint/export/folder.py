"""Fills a template with exported weights. Only a piece of a tensor is in memory at a time, or the files are mapped."""

from __future__ import annotations

import json
import math
import shlex
import shutil
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from diloco._base.errors import name_list
from diloco._base.light import light
from diloco._checkpoint.atomic import move, replace_text, sync
from diloco._checkpoint.export.splice import StoredTensor, metadata_of, splice, tensors_in
from diloco._checkpoint.export.template import Entry, read_template, untrained_file

_LIST = ".diloco-files"  # It names the files that the next export may replace or remove.
_DRAFT = ".diloco-draft-"
_WEIGHTS = (".safetensors", ".ckpt", ".distcp")
_LOADED_FILE = {"lightning": "model.ckpt", "torch": "model.safetensors"}  # Other kinds load the whole folder.


def is_ours(folder: Path) -> bool:
    return (folder / _LIST).exists()


def is_free(folder: Path) -> bool:
    """Returns whether writing there replaces nothing that the user has put there or changed.

    It does not read the weights, which fill() checks before it replaces them.
    """
    if not folder.is_dir():
        return not folder.exists()
    if not is_ours(folder):
        return all(one.name.startswith(_DRAFT) for one in folder.iterdir())
    return not edited(folder, skipped_suffixes=_WEIGHTS)


def edited(folder: Path, skipped_suffixes: Collection[str] = ()) -> list[Path]:
    """Lists the exported files that have been changed since. A copy changes only their times."""
    rows = (line.split("/") for line in (folder / _LIST).read_text().splitlines()) if is_ours(folder) else ()
    written = {row[0]: row[1] for row in rows if len(row) == 2}

    def is_edited(one: Path) -> bool:
        if one.name not in written:  # Version 0.3 listed only names.
            return one.stat().st_mtime > (folder / _LIST).stat().st_mtime
        return one.suffix not in skipped_suffixes and _checksum(one) != written[one.name]

    return list(filter(is_edited, _listed(folder)))


def _checksum(entry: Path) -> str:
    return ",".join(str(light.file_stamp(one.resolve())) for one in [entry, *sorted(entry.rglob("*"))] if one.is_file())


def _listed(folder: Path) -> list[Path]:
    names = (folder / _LIST).read_text().splitlines() if is_ours(folder) else []
    return [one for one in folder.iterdir() if one.name in names]


@contextmanager
def draft_in(folder: Path) -> Iterator[Path]:
    """Yields a temporary directory on the folder's disk."""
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


def fill(
    template_file: Path, exported: Path, folder: Path, draft: Path, find_edits: Callable[[Path], list[Path]] = edited
) -> str:
    """Writes the folder, and returns how to load it. Raises OSError or ValueError."""
    (made := draft / "made").mkdir()
    template = read_template(template_file, made)
    held = tensors_in(exported)
    held |= {alias: held[name] for alias, name in metadata_of(exported).items() if name in held}
    held = (tensors_in(untrained_file(template_file, template)) if template.untrained else {}) | held
    weights = made / ("adapter_model.safetensors" if template.kind == "peft" else "model.safetensors")
    splice(weights, {key: _part_of(held.get(entry.source), entry) for key, entry in template.entries.items()}, {})
    if template.kind in ("lightning", "dcp"):
        _to_checkpoint(template.kind, weights.rename(draft / "mapped.safetensors"), made)
    remark = _keep_edits(made, folder, find_edits(folder))
    _move(made, folder)
    path = json.dumps(str(folder / _LOADED_FILE.get(template.kind, "")), ensure_ascii=False)
    path = shlex.quote(str(folder.absolute())) if template.kind == "dcp" else path
    return f"{remark}Load the model with {template.load.replace('PATH', path)}"


def _part_of(stored: StoredTensor | None, entry: Entry) -> StoredTensor:
    if stored is None or not (entry.part or stored.shape == entry.shape):
        got = stored.shape if stored else "none"
        raise ValueError(f"expected a tensor '{entry.source}' of shape {entry.shape} among the weights, got {got}")
    if not entry.part:
        return stored
    (source,) = stored.ranges
    (first, length, block), numel = entry.part, math.prod(stored.shape)
    if not 0 < first + length <= block <= numel or numel % block or numel // block * length != math.prod(entry.shape):
        raise ValueError(f"expected a part of '{entry.source}' with the shape {entry.shape}, got {entry.part}")
    first, length, block = (count * len(source) // numel for count in entry.part)
    return stored._replace(shape=entry.shape, ranges=[range(at, at + length) for at in source[first::block]])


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
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # torch remarks that this is one process.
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


def _keep_edits(made: Path, folder: Path, changed: list[Path]) -> str:
    """Sets aside the user's files that the export would replace. Returns a line about them, or ""."""
    added = {folder / one.name for one in made.iterdir()} - set(_listed(folder))
    if not (edits := sorted({*changed, *filter(Path.exists, added)})):
        return ""
    aside = next(one for number in count(1) if not (one := folder / f"edited-{number}").exists())
    aside.mkdir()
    for one in edits:
        move(one, aside / one.name)
    return f"Your version of {name_list([one.name for one in edits])} is now in {aside}, since the model is new.\n"


def _move(made: Path, folder: Path) -> None:
    """Replaces the folder's exported files. Files that the user has added stay."""
    new = {one.name for one in made.iterdir()}
    for one in made.rglob("*"):
        sync(one)
    for one in _listed(folder):
        if one.is_dir() or one.name not in new:
            shutil.rmtree(one) if one.is_dir() else one.unlink()
    names = "".join(f"{name}\n" for name in sorted(new))
    written = "".join(f"{one.name}/{_checksum(one)}\n" for one in sorted(made.iterdir()))
    replace_text(folder / _LIST, names)
    for name in new:
        move(made / name, folder / name)
    replace_text(folder / _LIST, names + written)
