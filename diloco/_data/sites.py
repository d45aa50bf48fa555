"""What `share()` returns in a run with several sites, where each launcher numbers only its own learners."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Literal

from diloco._arguments import index_and_count
from diloco._errors import log_warning


class SiteCount(int):
    """The number of learners at one site. Its type marks a share that a script has unpacked and put together again."""


class SiteShare(tuple[int, int]):
    """An `(index, count)` that warns a script which reads the numbers, since other sites have the same ones."""

    def __iter__(self) -> Iterator[int]:
        warn_of_equal_numbers()
        return super().__iter__()

    def __getitem__(self, at: Any) -> Any:
        warn_of_equal_numbers()
        return super().__getitem__(at)


@cache
def warn_of_equal_numbers() -> None:
    log_warning(
        "shares-overlap",
        "share() numbers only the learners of this site, so other sites get the same data if the script selects it by "
        "these numbers. A ShareLoader that is given them avoids that, and so does shard_seed() for generated data",
    )


def fixed_or_leased(share: object) -> tuple[int, int] | Literal["lease"]:
    """Checks a `share` argument. The numbers of one site cannot divide a run's data, so they stand for a lease."""
    if isinstance(share, str) and share != "lease":
        raise ValueError(f'share: expected (index, count) or "lease", got {share!r}')
    return "lease" if isinstance(share, str) or _is_of_one_site(share) else index_and_count("share", share)


def _is_of_one_site(share: object) -> bool:
    return isinstance(share, SiteShare) or (
        isinstance(share, tuple | list) and len(share) == 2 and isinstance(share[1], SiteCount)
    )
