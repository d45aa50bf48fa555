"""`diloco keygen`: key pairs for encrypted connections, as files."""

from __future__ import annotations

import sys
from pathlib import Path


def make_keys(names: list[str], folder: Path) -> int:
    """Exit status: 0; 2 for a bad name, a folder that cannot be written, or files that exist already."""
    from diloco._native import _C

    for name in names:
        try:
            key = _C.write_key_files(str(folder), name)
        except ValueError as error:
            print(f"diloco keygen: {error}", file=sys.stderr)
            return 2
        print(f"{folder / name}.secret (keep it), {folder / name}.public: {key}")
    return 0
