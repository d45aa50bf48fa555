"""Notices scripts that divide or continue their data without the run. Only the first step can tell that."""

from __future__ import annotations

import gc
from dataclasses import dataclass, field

from torch.utils.data import IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from diloco._base.errors import log_warning, refused_script
from diloco._checkpoint.run_directory import of_this_learner


@dataclass
class _Seen:
    # The ids of the sources that are in their first epoch, and have begun it without a learner or a position.
    started: set[int] = field(default_factory=set)
    numbers: bool = False  # The script has read the numbers of one site's share.


seen = _Seen()


def is_looping_over_dataset() -> bool:
    """Returns whether the script is within a loop over a DataLoader. A stream may be endless, and does not count."""
    loops = (one for one in gc.get_objects() if _BaseDataLoaderIter in type(one).__mro__)
    return any(not isinstance(one._dataset, IterableDataset) and 0 < one._num_yielded < len(one) for one in loops)


def check_first_step(*, has_loader: bool, restarted: bool) -> None:
    """Refuses a launched script that would read the data of another site, or its own once more."""
    if seen.numbers and not has_loader:
        text = (
            "expected a division of the data among all sites, but the script reads the numbers of share(), which "
            "other sites have too. Give them to a ShareLoader, or use shard_seed() for generated data"
        )
        if (run := of_this_learner()) and run.is_of_a_joined_site and is_looping_over_dataset():
            raise refused_script(text)
        log_warning("shares-overlap", text)  # It may only print them, or no other site may come.
    if seen.started and restarted and not has_loader:
        raise refused_script(
            "expected a restarted learner to continue its data, but its ShareLoader begins again. Call "
            "optimizer.recover(data=loader) before the loop"
        )
    seen.started.clear()
