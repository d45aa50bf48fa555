"""A checkpoint as its readers see it, and the text of a manifest."""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from diloco._base.config import document
from diloco._checkpoint.atomic import sha256_of

FORMAT = 2  # released.py reads the earlier ones.
_MOST_MEBIBYTES = 256

# The names of objects.
WEIGHTS = "weights"
OPTIMIZER = "optimizer"
SCHEDULE = "schedule"
OWN = "own/"  # The name of one of the script's objects follows. Alone, it names a file that has all of them.

Metadata = dict[str, Any]


class Object(NamedTuple):
    """A file that never changes."""

    file: Path
    sha256: str | None  # Some released formats have none.

    def fault(self) -> str:
        """Reads the file, and returns what is wrong with it, or ""."""
        try:
            return "" if self.sha256 is None or sha256_of(self.file) == self.sha256 else f"'{self.file}' is damaged"
        except OSError as error:
            return f"'{self.file}' cannot be read ({error.strerror})"


class Manifest(NamedTuple):
    """Names the objects that one of a checkpoint's `ranks` has committed."""

    objects: Mapping[str, Object]
    metadata: Metadata
    ranks: int
    generation: int = 0  # That of rank 0 is higher than that of any checkpoint which the store had before.


class Checkpoint(NamedTuple):
    path: Path
    manifests: Sequence[Manifest]  # by rank

    @property
    def metadata(self) -> Metadata:
        return self.manifests[0].metadata

    @property
    def generation(self) -> int:
        return self.manifests[0].generation

    @property
    def names(self) -> set[str]:
        return {name for manifest in self.manifests for name in manifest.objects}

    def objects(self, name: str) -> list[Object]:
        """Returns the object of that name of each rank that has one."""
        return [manifest.objects[name] for manifest in self.manifests if name in manifest.objects]

    def fault(self) -> str:
        """Reads all objects, and returns what is wrong with the first bad one, or ""."""
        objects = dict.fromkeys(one for manifest in self.manifests for one in manifest.objects.values())
        return next(filter(None, map(Object.fault, objects)), "")


def object_in(folder: Path, sha256: str) -> Object:
    return Object(folder / f"{sha256}.safetensors", sha256)


def manifest_text(manifest: Manifest) -> str:
    objects = {name: one.sha256 for name, one in manifest.objects.items()}
    fields = {"format": FORMAT, **manifest._asdict(), "objects": objects}
    return json.dumps(fields | {"crc": _crc(fields)}) + "\n"


def read_manifest(file: Path) -> Manifest:
    """Parses a manifest. Raises FileNotFoundError if there is none, and ValueError if it cannot be used."""
    match read_fields(file, FORMAT):
        case {"objects": dict(digests), "metadata": dict(metadata), "ranks": int(ranks), "generation": int(generation)}:
            if ranks > 0 and all(
                isinstance(one, str) and re.fullmatch("[0-9a-f]{64}", one) for one in digests.values()
            ):
                objects = {name: object_in(file.parent, digest) for name, digest in digests.items()}
                return Manifest(objects, metadata, ranks, generation)
    raise ValueError(f"'{file}' is damaged")


def read_fields(file: Path, version: int) -> dict[str, Any]:
    """Returns the JSON object in a file, after checking its `crc` and its `format`."""
    try:
        fields = json.loads(document(file, "manifest", _MOST_MEBIBYTES))
    except ValueError as error:
        file.stat()  # A missing file is no damage.
        raise ValueError(f"'{file}' is damaged ({error})") from None
    if not isinstance(fields, dict) or fields.pop("crc", None) != _crc(fields):
        raise ValueError(f"'{file}' is damaged")
    if (found := fields.pop("format", None)) != version:
        raise ValueError(f"'{file}' has format {found!r}, expected {version}; use a newer version of diloco")
    return fields


def _crc(fields: Mapping[str, Any]) -> int:
    return zlib.crc32(json.dumps(fields).encode())
