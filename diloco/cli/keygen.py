"""`diloco keygen`: key pairs for encrypted connections, as files."""

from __future__ import annotations

import sys
from pathlib import Path

from diloco._light import light


def make_keys(names: list[str], folder: Path) -> int:
    """Exit status: 0; 2 for a bad name, a folder that cannot be written, or files that exist already."""
    for name in names:
        try:
            key = light.write_key_files(str(folder), name)
        except ValueError as error:
            print(f"diloco keygen: {str(error).removeprefix('keygen: ')}", file=sys.stderr)
            return 2
        print(f"{folder / name}.secret (keep it), {folder / name}.public: {key}")
    return 0
