"""What benchmarks of arithmetic on many elements are asked for."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Elements:
    """`millions`: of elements. `turns`: timed runs of each. `megabytes`: of each array of the yardstick, the triad."""

    millions: float = 16.0
    turns: int = 9
    megabytes: int = 256

    @property
    def elements(self) -> int:
        return int(self.millions * 1e6)

    def memory_bytes(self) -> int:
        """At most: the yardstick's arrays, and of the elements what each benchmark adds."""
        return 3 * self.megabytes * 10**6
