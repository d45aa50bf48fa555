"""An endless iterator of a learner's batches, from a loader or from a function that makes an iterator."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from diloco._base.errors import refused
from diloco._loop.alone import endless
from diloco._loop.share import share_of
from diloco._loop.wrapped import Wrapped
from diloco.data import ShareLoader, in_order


@dataclass
class _Made(IterableDataset[Any]):
    make: Callable[[], Iterable[Any]]
    is_read_ahead: bool = False

    def __iter__(self) -> Iterator[Any]:
        for batch in self.make():
            if self.is_read_ahead:  # A generator may reuse its buffers, even one that a GPU has yet to read.
                batch = copy.deepcopy(batch)
                if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
                    torch.cuda.current_stream().synchronize()
            yield batch


class Divided(Iterator[Any]):
    """Reads the source itself once `may_read` is set, and this learner's part of it between join() and the end."""

    def __init__(self, source: Any, options: Mapping[str, Any]) -> None:
        self._source, self._options = _Made(source) if callable(source) else source, dict(options)
        loader = DataLoader(_Made(source, True), None, collate_fn=lambda one: one) if callable(source) else source
        self._wrapped, self._plain = Wrapped(loader), endless(self._source)
        self._own, self.may_read = self._plain, False
        self._has_ended: Callable[[], bool] = lambda: False

    def join(self, ranks: tuple[int, int], has_ended: Callable[[], bool]) -> ShareLoader:
        """Returns the loader that the learner must recover. A function makes the batches of its own rank."""
        ranks = (0, 1) if isinstance(self._source, _Made) else self._options.pop("ranks", ranks)
        in_order(share := share_of(self._wrapped.inner, "lease", 0, ranks, **self._options))
        self._own = (made for batch in endless(share) for made in self._wrapped.passed(batch, share.epoch))
        self._has_ended, self.may_read = has_ended, True
        return share

    def __next__(self) -> Any:
        if not self.may_read:
            raise refused(
                "refused-loop",
                "expected the batches of divide() to be drawn within the loop, and one was drawn before it. Draw each "
                "in the iteration that trains on it",
            )
        return next(self._plain if self._has_ended() else self._own)
