"""How much the script would train alone, and how much of that all learners together have done."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from itertools import islice
from statistics import fmean
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from diloco._learner.data.spans import Spans
from diloco._learner.parts.session import Session
from diloco.data import follow_run
from diloco.integrations._batches import Batches
from diloco.integrations._trainer import JoinedTrainer

_MEASURED_BATCHES = 64


class Plan:
    """Gives the Trainer its batches, and measures the run's progress.

    Without a len(), its epochs end where the run's do.

    It counts in batches of this learner's size. Every answer is the same on all ranks.
    """

    def __init__(self, joined: JoinedTrainer, batches: Batches, max_steps: int) -> None:
        args, loader = joined.trainer.args, follow_run(batches.loader, tolerant=False)
        self._joined, self._batches, self.dataset = joined, batches, batches.dataset
        self._samples = loader.batch_size * loader.ranks[1]  # of a batch
        self._stream = copy.copy(self.dataset) if isinstance(self.dataset, IterableDataset) else None  # at its start
        self._per_epoch = self._in_batches(len(self.dataset)) if hasattr(self.dataset, "__len__") else 0.0
        self._epochs = 0  # if the leases say exactly when they are over
        accumulated = args.gradient_accumulation_steps
        if max_steps > 0:
            self.steps, self._total = max_steps, max_steps * accumulated
        elif self._per_epoch and args.num_train_epochs > 0:
            self.steps = math.ceil(args.num_train_epochs * math.ceil(self._per_epoch / accumulated))
            self._total = args.num_train_epochs * self._per_epoch
            self._epochs = args.num_train_epochs if self._stream is None and args.num_train_epochs % 1 == 0 else 0
        else:
            raise ValueError("expected max_steps, or epochs of a dataset with a length; set max_steps in the script")
        self._own = 0  # batches of this process
        self.has_begun = False

    def begin(self, session: Session) -> None:
        """Notes where the run stands. Call it once the learner has recovered."""
        self._session, self.has_begun = session, True
        self._first_tokens, self.budget = session.ranks.of_leader(session.budget)
        self._first_read = self._read()
        if not self.budget:
            if self._stream is not None and self._batches.are_prompts:
                raise ValueError(
                    "the tokens of generated text cannot be foreseen, so a stream of prompts has no known end; "
                    "expected --max-tokens, or a dataset that is loaded without streaming"
                )
            session.described["planned samples"] = f"{self._total * self._samples / self._batches.repeats:,.0f}"
            if self._stream is None and self._per_epoch:
                session.described["planned epochs"] = f"{self._total / self._per_epoch:.3g}"
            self._stream_tokens = 0.0 if self._stream is None else session.ranks.of_leader(self._measure_stream)
            if self._stream_tokens:  # Samples of another length move the end, and the launcher lists that.
                session.described["planned tokens of the whole run"] = f"{self._stream_tokens * self._total:.3g}"

    def __iter__(self) -> Iterator[Any]:
        """Yields the rest of the epoch, or else the next one.

        A restart may find nothing left of its epoch, and the Trainer would take that for the end of the data.
        """
        before = self._own
        for _ in range(2):
            if self._own == before and not (self.has_begun and self.is_done):
                for batch in self._batches.rest_of_epoch():
                    self._own += 1
                    yield batch

    @property
    def epoch(self) -> float:
        return self._read() / self._per_epoch if self._stream is None else float(self._batches.loader.epoch)

    @property
    def progress(self) -> float:
        """The share of the plan that all learners have done.

        The leases tell of the others' samples only now and then, so their tokens give an estimate.
        """
        tokens = self._session.budget()[0] if self._own else self._first_tokens
        if self.budget:
            return tokens / self.budget
        if self._stream is not None:
            return float(tokens / (self._stream_tokens * self._total))
        since = (tokens - self._first_tokens) * self._own / max(1, self._joined.tokens)
        return float(max(self._read(), self._first_read + since) / self._total)

    @property
    def is_done(self) -> bool:
        if self._epochs and not self.budget:
            return bool(self._batches.loader.epoch >= self._epochs or self._read() >= self._total)
        return self.progress >= 1

    def _in_batches(self, samples: int) -> float:
        return samples * self._batches.repeats / self._samples

    def _read(self) -> float:
        if self._stream is not None:
            return 0.0
        return self._in_batches(len(Spans(self._batches.loader.state_dict()["read"]))) - self._batches.owed

    def _measure_stream(self) -> float:
        """Estimates the tokens of a batch.

        The run does not count a stream's samples. All learners take its first batches to have the usual tokens.
        """
        assert self._stream is not None
        plain = self._batches.plain
        loader = DataLoader(self._stream, plain.batch_size, collate_fn=plain.collate_fn, drop_last=True)
        return fmean(map(self._joined.tokens_of, islice(loader, _MEASURED_BATCHES))) * self._batches.loader.ranks[1]
