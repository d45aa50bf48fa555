"""torchtitan's loaders divide the data among data-parallel ranks, so the ranks of all learners are numbered through."""

from __future__ import annotations

import re

from diloco.data import share


def data_ranks(given: str | None, ranks: int) -> tuple[int, int]:
    """Returns the number of the first of this learner's `ranks`, and how many the run has. `given` is --data-ranks."""
    index, count = tuple.__iter__(share())  # without the warning that other sites have the same numbers
    if given is None:
        return index * ranks, count * ranks
    found = re.fullmatch(r"([0-9]+)/([0-9]+)", given)
    if not found or int(found[1]) + count * ranks > int(found[2]):
        raise ValueError(
            f"--data-ranks: expected FIRST/TOTAL with room for this site's {count * ranks} data-parallel ranks, such "
            f"as 0/{2 * count * ranks}; got {given!r}"
        )
    return int(found[1]) + index * ranks, int(found[2])
