"""A ShareLoader in the form that a plan reads."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

from diloco._base.errors import Advised
from diloco._learner.data.origin import STEP_NUMBERS
from diloco._learner.data.sampled import SampledBatches
from diloco._loop.share import LoaderShare, options_of, share_of
from diloco.data import ShareLoader


class Batches:
    """Replaces `plain`, the script's own DataLoader, which gives `dataset` in the order of `sampler`.

    The RepeatSampler of TRL's GRPO and RLOO takes a few prompts, lays the copies of each side by side across the ranks,
    and gives that batch several times. There all ranks load the same prompts, and each cuts out its part of the copies.
    """

    def __init__(
        self,
        plain: Any,
        dataset: Any,
        sampler: Any,
        share: LoaderShare,
        seed: int,
        ranks: tuple[int, int],
        **named: Any,
    ) -> None:
        self.plain, self._sampler, self.rank = plain, sampler, ranks[0]
        self.are_prompts = (type(sampler).__module__.partition(".")[0], type(sampler).__name__) == (
            "trl",
            "RepeatSampler",
        ) and sampler.batch_size * sampler.mini_repeat_count == plain.batch_size * ranks[1]
        if self.are_prompts:
            options = options_of(plain)
            options.update(collate_fn=list, drop_last=True, shuffle=sampler.shuffle)
            self.loader = ShareLoader(dataset, share, sampler.batch_size, seed=seed, ranks=(0, 1), **options)
        elif sampler is not getattr(plain, "sampler", None):
            raise ValueError(
                Advised(
                    "learners cannot tell how this Trainer repeats the prompts of a stream. Load it without streaming",
                    ", or give each learner a dataset of its own and pass share=False",
                )
            )
        else:
            self.loader = share_of(plain, share, seed, ranks, **named)
        self.dataset = dataset if isinstance(self.loader.dataset, SampledBatches) else self.loader.dataset
        self.are_numbers = isinstance(dataset, range) and len(dataset) == STEP_NUMBERS
        self.repeats: int = sampler.repeat_count if self.are_prompts else 1
        self.owed = 0  # repeats of the last batch
        self._last: Any = None

    @property
    def per_epoch(self) -> float:
        """The batches of an epoch if this learner had them all, or 0 for a stream without a length."""
        loader = self.loader
        size = len(loader.dataset) if hasattr(loader.dataset, "__len__") else 0
        return size * self.repeats / (loader.batch_size * loader.ranks[1])

    def rest_of_epoch(self) -> Iterator[Any]:
        yield from self._repeated()
        for batch in self.loader:
            self._last, self.owed = batch, self.repeats
            yield from self._repeated()

    def _repeated(self) -> Iterator[Any]:
        while self.owed:
            self.owed -= 1
            yield self._own_copies() if self.are_prompts else self._last

    def _own_copies(self) -> Any:
        size, copies = self.plain.batch_size, self._sampler.mini_repeat_count
        places = range(self.rank * size, (self.rank + 1) * size)
        return self.plain.collate_fn([copy.deepcopy(self._last[place // copies]) for place in places])


def step_numbers(identity: str | None = None) -> Batches:
    """Returns the numbers of the run's steps, which are leased like samples. Each `identity` has its own count."""
    numbers = DataLoader[int](range(STEP_NUMBERS), collate_fn=min)  # type: ignore[arg-type]
    return Batches(numbers, numbers.dataset, numbers.sampler, "lease", 0, (0, 1), name="steps", identity=identity)
