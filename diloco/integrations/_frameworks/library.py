"""Checks that a library is installed, in a version and with the private names that an integration needs."""

from __future__ import annotations

import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import metadata
from types import CodeType
from typing import NamedTuple


class Library(NamedTuple):
    """Describes a library on whose insides an integration relies.

    Attributes:
        name: Its name for `import`, and for pip.
        oldest: The oldest version that works.
        tested: The newest version that is tested. Later ones are accepted while they have the private names.
        private: The private names that we use, separated by spaces, for each "module" or "module:Class".
        unchecked: Those that we can do without, or that belong to no fixed class.
    """

    name: str
    oldest: str
    tested: str
    private: Mapping[str, str]
    unchecked: str = ""

    def is_before(self, version: str) -> bool:
        return release_of(self.name) < _numbers(version)

    def check(self) -> None:
        """Raises ImportError if the library is too old or lacks a private name, and says which versions work."""
        if self.is_before(self.oldest):
            problem = "which is too old"
        elif lacking := self.lacking():
            problem = f"which lacks {', '.join(lacking)}"
        else:
            return
        raise ImportError(
            f"expected {self.name} {self.oldest} to {self.tested}, got {version_of(self.name)}, {problem}; run: "
            f"pip install '{self.name}>={self.oldest},<={self.tested}'",
            name=self.name,
        )

    def lacking(self) -> list[str]:
        wanted = ((place, name) for place, names in self.private.items() for name in names.split())
        return [f"{place}.{name}".replace(":", ".") for place, name in wanted if name not in names_in(place)]


@cache
def names_in(place: str) -> frozenset[str]:
    """Returns the members of a "module" or "module:Class", and all that its methods name, such as attributes."""
    try:
        owner = pkgutil.resolve_name(place)
    except (ImportError, AttributeError):
        return frozenset()
    members = (
        one.fget if isinstance(one, property) else one
        for base in getattr(owner, "__mro__", ())
        for one in vars(base).values()
    )
    methods = (inspect.unwrap(one) for one in members if inspect.isfunction(one))
    return frozenset(dir(owner)).union(*(_names_of(getattr(one, "__code__", None)) for one in methods))


def _names_of(code: object) -> Iterator[str]:
    if isinstance(code, CodeType):
        yield from code.co_names
        for constant in code.co_consts:
            yield from _names_of(constant)


def version_of(library: str) -> str:
    """Returns the version that is installed, or else that of an imported checkout, or ""."""
    try:
        return metadata.version(library)
    except metadata.PackageNotFoundError:
        return str(getattr(sys.modules.get(library), "__version__", ""))


def release_of(library: str) -> tuple[int, ...]:
    """Returns the first three numbers of a library's version, or () if it is not installed."""
    return _numbers(version_of(library))


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def missing(library: str, error: ModuleNotFoundError) -> ModuleNotFoundError:
    """Returns an error that says how to install the library, or `error` itself if another module is missing."""
    if (error.name or "").split(".")[0] != library:
        return error
    return ModuleNotFoundError(
        f"diloco.integrations.{library} needs {library}, which is not installed; run: pip install {library}",
        name=library,
    )


def require_series(library: Library) -> None:
    """Raises ImportError unless a library has the minor version of its `oldest`.

    It imports nothing, since another version may fail to.
    """
    name, series, found = library.name, library.oldest, version_of(library.name)
    remedy = f"run: pip install '{name}=={series}.*'"
    if not found:
        raise ModuleNotFoundError(
            f"diloco.integrations.{name} needs {name}, which is not installed; {remedy}", name=name
        )
    if not found.startswith(f"{series}."):
        raise ImportError(f"diloco.integrations.{name} supports {name} {series}, got {name} {found}; {remedy}")
