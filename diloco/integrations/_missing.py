"""What to say when the library of an integration is not installed, or has another version."""

from __future__ import annotations

import re
from importlib import metadata


def missing(library: str, error: ModuleNotFoundError) -> ModuleNotFoundError:
    """The error to raise instead of `error`; `error` itself if it was another module that is missing."""
    if (error.name or "").split(".")[0] != library:
        return error
    return ModuleNotFoundError(
        f"diloco.integrations.{library} needs {library}, which is not installed; run: pip install {library}",
        name=library,
    )


def release_of(library: str) -> tuple[int, ...]:
    """Its major and minor version, or () if it is not installed."""
    try:
        return tuple(map(int, re.findall(r"\d+", metadata.version(library))[:2]))
    except metadata.PackageNotFoundError:
        return ()


def require_series(library: str, series: str) -> None:
    """For integrations that rely on a library's internals. It imports nothing, since another version may fail to."""
    remedy = f"run: pip install '{library}=={series}.*'"
    try:
        found = metadata.version(library)
    except metadata.PackageNotFoundError:
        raise ModuleNotFoundError(
            f"diloco.integrations.{library} needs {library}, which is not installed; {remedy}", name=library
        ) from None
    if not found.startswith(f"{series}."):
        raise ImportError(f"diloco.integrations.{library} supports {library} {series}, got {library} {found}; {remedy}")
