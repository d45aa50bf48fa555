"""The export template `form.zip`, as docs/reference/files.md describes it."""

from __future__ import annotations

import io
import json
import zipfile
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import replacing
from diloco._checkpoint.manifest import Object

TEMPLATE = "form.zip"
_INDEX, _FORMAT = "form.json", 2


class Entry(NamedTuple):
    """A tensor of the framework's file. It is the run's tensor `source`, or the same range of each block of that."""

    source: str
    shape: list[int]
    part: list[int] | None = None  # the range's first element, its length, and the length of a block


class Template(NamedTuple):
    kind: str  # "transformers", "peft", "lightning", "torch" or "dcp" for torch.distributed.checkpoint
    entries: dict[str, Entry]
    load: str  # how to load it, with PATH in place of the path
    untrained: str = ""  # the file beside this one that has the tensors which the syncer lacks
    sha256: str | None = None  # of that file, since format 2


def write_template(file: Path, template: Template, others: Path) -> None:
    """Writes the archive, with the framework's small files from the folder `others`.

    Equal templates have equal bytes, so a restart needs neither room on the disk nor an upload.
    """
    with zipfile.ZipFile(made := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo(_INDEX), json.dumps({"format": _FORMAT} | template._asdict()))
        for one in sorted(filter(Path.is_file, others.rglob("*"))):
            archive.writestr(zipfile.ZipInfo(str(one.relative_to(others))), one.read_bytes())
    if file.exists() and file.read_bytes() == made.getvalue():
        file.touch()
        return
    with replacing(file) as draft:
        draft.write_bytes(made.getvalue())


def read_template(file: Path, others: Path | None = None) -> Template:
    """Puts the small files into the folder `others`. Raises ValueError if it is damaged or of a later version."""
    try:
        with zipfile.ZipFile(file) as archive:
            _check_size(archive, file.stat().st_size)
            index = json.loads(archive.read(_INDEX))
            if (version := index.pop("format")) not in (1, _FORMAT):
                raise ValueError(f"expected format {_FORMAT} in {file}, got {version!r}; use a newer version of diloco")
            if others:
                archive.extractall(others, [name for name in archive.namelist() if name != _INDEX])
        if not (isinstance(index["entries"], dict) and isinstance(index.get("untrained", ""), str)):
            raise TypeError("expected its entries by name, and the name of a file")
        if not str.isprintable(index["load"]):
            raise TypeError("its advice is no line of text")
        return Template(
            **index | {"entries": {key: _checked(Entry(*entry)) for key, entry in index["entries"].items()}}
        )
    except (zipfile.BadZipFile, EOFError, KeyError, TypeError, AttributeError, RuntimeError) as error:
        raise ValueError(f"{file} is damaged ({error}); a learner writes it again at its first step") from None


def untrained_file(file: Path, template: Template) -> Path:
    """Returns the template's file of frozen weights. Raises ValueError unless that is as it was written."""
    untrained = Object(file.with_name(template.untrained), template.sha256)
    if fault := untrained.fault():
        raise ValueError(f"{fault}; remove it, and the next training writes it again")
    return untrained.file


def _check_size(archive: zipfile.ZipFile, size: int) -> None:
    """Refuses an archive that would grow when it is unpacked. A learner compresses nothing."""
    members = archive.infolist()
    if any(one.compress_type != zipfile.ZIP_STORED for one in members) or sum(one.file_size for one in members) > size:
        raise zipfile.BadZipFile("expected files that are not compressed")


def _checked(entry: Entry) -> Entry:
    counts = [*entry.shape, *(entry.part or ())]
    if not (isinstance(entry.source, str) and all(isinstance(count, int) and count >= 0 for count in counts)):
        raise TypeError("expected a name and whole numbers in each entry")
    return entry
