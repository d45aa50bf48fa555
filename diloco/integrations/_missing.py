"""What to say when the library of an integration is not installed, or has another version."""

from __future__ import annotations

import re
from importlib import metadata


def missing(library: str, error: ModuleNotFoundError) -> ModuleNotFoundError:
    """Returns an error that says how to install the library, or `error` itself if another module is missing."""
    if (error.name or "").split(".")[0] != library:
        return error
    return ModuleNotFoundError(
        f"diloco.integrations.{library} needs {library}, which is not installed; run: pip install {library}",
        name=library,
    )


def release_of(library: str) -> tuple[int, ...]:
    """Returns a library's major and minor version, or () if it is not installed."""
    try:
        return tuple(map(int, re.findall(r"\d+", metadata.version(library))[:2]))
    except metadata.PackageNotFoundError:
        return ()


def require_series(library: str, series: str) -> None:
    """Raises ImportError unless the library has the version whose internals an integration relies on.

    It imports nothing, since another version may fail to.
    """
    remedy = f"run: pip install '{library}=={series}.*'"
    try:
        found = metadata.version(library)
    except metadata.PackageNotFoundError:
        raise ModuleNotFoundError(
            f"diloco.integrations.{library} needs {library}, which is not installed; {remedy}", name=library
        ) from None
    if not found.startswith(f"{series}."):
        raise ImportError(f"diloco.integrations.{library} supports {library} {series}, got {library} {found}; {remedy}")
