"""Sets of positions in the endless order of a dataset, in which epoch `e` begins at `e` times its length."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator


class Spans:
    """An immutable set. `edges` has the begin and the end of each span, in strictly rising order."""

    def __init__(self, edges: Iterable[int] = ()) -> None:
        self.edges = list(edges)

    @staticmethod
    def below(end: int) -> Spans:
        return Spans([0, end] if end > 0 else [])

    def __contains__(self, position: int) -> bool:
        return bisect_right(self.edges, position) % 2 == 1

    def __len__(self) -> int:
        return sum(self.edges[1::2]) - sum(self.edges[::2])

    def __iter__(self) -> Iterator[int]:
        return (position for begin, end in self._pairs() for position in range(begin, end))

    def __or__(self, other: Spans) -> Spans:
        return self._painted(other, inside=True)

    def __sub__(self, other: Spans) -> Spans:
        return self._painted(other, inside=False)

    def lowest(self, count: int) -> Spans:
        edges: list[int] = []
        for begin, end in self._pairs():
            if count <= 0:
                break
            edges += [begin, min(end, begin + count)]
            count -= end - begin
        return Spans(edges)

    def between(self, begin: int, end: int) -> Spans:
        """Returns the positions from `begin` up to `end` that are in this set."""
        low, high = bisect_right(self.edges, begin), bisect_left(self.edges, end)
        return Spans([begin] * (low % 2) + self.edges[low:high] + [end] * (high % 2) if begin < end else [])

    def first_missing(self) -> int:
        return self.edges[1] if self.edges[:1] == [0] else 0

    def missing(self, begin: int, end: int) -> Spans:
        """Returns the positions from `begin` up to `end` that are not in this set."""
        low, high = bisect_right(self.edges, begin), bisect_left(self.edges, end)
        return Spans([begin] * (low % 2 == 0) + self.edges[low:high] + [end] * (high % 2 == 0))

    def _pairs(self) -> Iterator[tuple[int, int]]:
        return zip(self.edges[::2], self.edges[1::2], strict=True)

    def _painted(self, other: Spans, *, inside: bool) -> Spans:
        edges = self.edges.copy()
        for begin, end in other._pairs():
            low, high = bisect_left(edges, begin), bisect_right(edges, end)  # An odd index lies within a span.
            edges[low:high] = [begin] * (low % 2 != inside) + [end] * (high % 2 != inside)
        return Spans(edges)
