"""Puts the constants that a script has changed (diloco/_learner/constants.py) into an exported model."""

from __future__ import annotations

import json
from pathlib import Path

from safetensors import SafetensorError, safe_open

from diloco._run_directory import RunDirectory
from diloco._safetensors import DTYPES, lay_out, read_head
from diloco._synced import replacing

_PIECE = 16 << 20
_NAMES = {dtype.code: name for name, dtype in DTYPES.items()}


def constants_of(folder: Path) -> list[Path]:
    """Those of a snapshot, a state directory, or the directory that learners are given."""
    places = folder, folder / "learners", RunDirectory(folder).parting_states
    return sorted(file for place in places for file in place.glob("constants-*.safetensors"))


def correct(model: Path, folder: Path) -> None:
    """Rewrites the file if `folder` has any. OSError or ValueError if that fails."""
    if not (files := constants_of(folder)):
        return
    dropped = {name for file in files for name in json.loads(_metadata(file).get("dropped", "[]"))}
    forms, sources = {}, {}
    for file in (model, *files):
        head, begin = read_head(file)
        for name, entry in head.items():
            if name not in dropped:
                forms[name] = _NAMES[entry["dtype"]], entry["shape"]
                sources[name] = file, begin + entry["data_offsets"][0]
    new_head, places = lay_out(forms, {alias: name for alias, name in _metadata(model).items() if name in forms})
    with replacing(model) as draft, draft.open("wb") as out:
        out.write(new_head)
        for name, place in places.items():
            with sources[name][0].open("rb") as source:
                source.seek(sources[name][1])
                out.writelines(
                    source.read(min(_PIECE, place.stop - at)) for at in range(place.start, place.stop, _PIECE)
                )


def _metadata(file: Path) -> dict[str, str]:
    try:
        with safe_open(file, "numpy") as opened:
            return dict(sorted((opened.metadata() or {}).items()))
    except SafetensorError as error:
        raise ValueError(f"{file} is damaged ({error}); the next start of a learner writes it again") from None
