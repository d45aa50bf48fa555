"""What `share()` returns in a run with several sites, where each launcher numbers only its own learners."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

from diloco._base.arguments import index_and_count
from diloco._learner.data import unattached


class SiteCount(int):
    """The number of learners at one site. Its type marks a share that a script has unpacked and put together again."""


class SiteShare(tuple[int, int]):
    """An `(index, count)` that notices when a script reads the numbers, since other sites have the same ones."""

    def __iter__(self) -> Iterator[int]:
        unattached.seen.numbers = True
        return super().__iter__()

    def __getitem__(self, at: Any) -> Any:
        unattached.seen.numbers = True
        return super().__getitem__(at)


def fixed_or_leased(share: object) -> tuple[int, int] | Literal["lease"]:
    """Checks a `share` argument. The numbers of one site cannot divide a run's data, so they stand for a lease."""
    if isinstance(share, str) and share != "lease":
        raise ValueError(f'share: expected (index, count) or "lease", got {share!r}')
    return "lease" if isinstance(share, str) or _is_of_one_site(share) else index_and_count("share", share)


def _is_of_one_site(share: object) -> bool:
    return isinstance(share, SiteShare) or (
        isinstance(share, tuple | list) and len(share) == 2 and isinstance(share[1], SiteCount)
    )
