"""How much the script would train alone, and how much of that all learners together have done."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from diloco._base.config import launched
from diloco._base.launch import this_launch
from diloco._C_light import DataOrigin
from diloco._checkpoint.run_directory import of_this_learner
from diloco._learner.data.ordered_lease import NO_END
from diloco._learner.data.spans import Spans
from diloco._learner.data.stream_traits import files_of, node_of
from diloco._learner.trackers import trackers
from diloco._loop.alone import endless
from diloco._loop.attendance import Attendance
from diloco._loop.batches import Batches, step_numbers
from diloco._loop.first_learner import FirstLearner
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import EarlyStop, data_of_run
from diloco._loop.seeds import seeds_of_process
from diloco._loop.share import LoaderShare
from diloco._loop.work import await_work
from diloco.data import begin_at, description_of, ends_epoch, expect_read_ahead, in_order, origin_of, share


def share_for(dataset: Any) -> LoaderShare:
    """Returns how a dataset is divided. With leases an epoch has every sample once, however fast each learner is.

    Leases cannot take a stream that the script has split by node, or continue one that the run has in fixed shares.
    """
    if not isinstance(dataset, IterableDataset):
        return "lease"
    order = f"{files_of(dataset)} files"
    has_shares = node_of(dataset) is not None or any(
        one.order == order and one.has_fixed_shares for one in data_of_run()
    )
    return share() if has_shares else "lease"


def batches_of(plain: Any, ranks: tuple[int, int], given: LoaderShare | None = None) -> Batches:
    dataset = getattr(plain, "dataset", None)
    return Batches(plain, dataset, getattr(plain, "sampler", None), given or share_for(dataset), 0, ranks)


class Plan:
    """Gives a script its batches, and follows the run until all its work is merged.

    That work is leased: the samples if the script counts epochs, and the numbers of the steps if it counts those. Only
    a learner with a fixed share of a map-style dataset does its own part, and takes the others to be as far as it is.
    A plan counts in batches of this learner's size. Every answer is the same on all ranks.

    Attributes:
        steps: How many the script would make alone. They may be infinite.
        progress: The share of those that all learners have done. It waits while lost work is made up for.
        work: The source of the leased work.
        uses_epochs: Whether the script may evaluate or save after an epoch. If not, its first learner may miss some.
        ends_loop: Whether this learner may take the work that `work.extent` holds back for the end.
        waiting: Encloses each wait for the other learners, and may give it a time limit.
    """

    def __init__(self, batches: Batches, steps: float, epochs: float, accumulated: int, limit: int = 0) -> None:
        """Plans for so many `steps` or `epochs`, whichever end first. A `limit` cuts epochs to so many batches."""
        self._batches, self.accumulated = batches, accumulated
        self.loader = batches.loader
        self.dataset, self.per_epoch = batches.dataset, batches.per_epoch
        self._samples = self.loader.batch_size * self.loader.ranks[1]  # of a batch
        self._stream = copy.copy(self.dataset) if isinstance(self.dataset, IterableDataset) else None  # at its start
        self._shares = 0 if self.loader.leases or self._stream is not None else self.loader.state_dict()["share"][1]
        if epochs <= 0 or (steps == math.inf and not self.per_epoch):
            raise ValueError("expected max_steps, or epochs of a dataset with a length; limit the script's steps")
        of_epochs = epochs * math.ceil(self.per_epoch / accumulated) if self.per_epoch else math.inf
        self._total = steps * accumulated if steps < of_epochs else epochs * self.per_epoch
        self.steps: float = fewer if (fewer := min(steps, of_epochs)) == math.inf else math.ceil(fewer)
        self._epochs, self.limit, self._counts_steps = epochs, limit, steps < of_epochs
        self._has_resumed, self._skipped = False, 0.0  # the batches before the checkpoint from which the run has begun
        self.uses_epochs = self.ends_loop = True
        self.waiting: Callable[[], AbstractContextManager[float | None]] = nullcontext
        self.taken = self._stepped = self._last_batches = 0  # the batches of this process, until and in its last step
        self._read_at_step = self.progress = 0.0
        self._epoch_of_held: int | None = None  # while a batch is read ahead
        self._endless = self._without_end()
        self.has_begun, self._is_merged, self._first = False, False, FirstLearner()
        self._numbers: Iterator[Any] | None = None  # of the steps, unless the loader's own positions count them
        self._number = 0  # the highest of them
        self.work = in_order(self.loader)
        self._has_numbers = not (self._shares or batches.are_numbers) and (self._counts_steps or self.work is None)
        if self.work:
            self.work.extent.unit = 1 if batches.are_prompts else accumulated
            if not self._has_numbers and self._total < math.inf:
                whole, part = divmod(self._total / self.per_epoch if self._counts_steps else epochs, 1)
                size = len(self.loader.dataset)
                end = int(whole) * size + min(size, math.ceil(round(part * size / self._samples, 6)) * self._samples)
                self.work.extent.end = self.work.extent.until = end
        begin_at(self.loader, DataOrigin())

    def resume(self, epochs: float, steps: float) -> None:
        """Lets a new run begin where the script's checkpoint stands. Call it before the learner recovers.

        The `epochs` name the samples. With a limit on the steps, they count only if they agree with the `steps`, which
        they do not if the size of a batch has changed. A run that has trained keeps its own position.
        """
        self._has_resumed, batches = steps > 0, steps * self.accumulated
        agree = abs(epochs * self.per_epoch - batches) <= int(epochs) * self.accumulated
        if self.per_epoch and not self.limit and (agree or not self._counts_steps):
            batches = epochs * self.per_epoch
        if self._has_resumed:
            samples = round(batches * self._samples / self._batches.repeats)
            begin_at(self.loader, DataOrigin(samples, batches / self._total))
            if self._shares and not self.loader.moved:
                epoch, rest = divmod(samples, len(self.loader.dataset))
                position = {"epoch": epoch, "position": rest // self._shares}
                self.loader.load_state_dict(self.loader.state_dict() | position)

    def begin(self, learner: LearnerHandle) -> None:
        """Notes where the run stands. Call it once the learner has recovered."""
        self._learner = learner
        trackers.step = (lambda: self.steps_done) if launched() else None
        learner.describe("batches of a step", str(self.accumulated))
        self._first_tokens, self.budget = learner.ranks.of_leader(learner.budget)
        self.name = f"{self.stage} {self.steps} {self.budget}"
        self.early_stop, self.has_begun = EarlyStop(learner, self.name), True
        self._origin = origin_of(self.loader)
        self._skipped = self._in_batches(self._origin.samples)
        if self._has_numbers:
            self._lease_numbers()
        if self.work and self.budget:
            self.work.extent.end = self.work.extent.until = NO_END
        self._advance(1)
        if self._has_resumed and not self._first_tokens:
            self._check_start()
        self._epoch_of_step = self.whole_epochs
        self._announce_epoch()
        number = int(self._shared(self.whole_epochs))
        first = int(self._skipped / (self.limit or self.per_epoch or math.inf) + 1e-6)
        self.attendance = Attendance(learner, f"{self.stage} {self.limit}", number, self._shared(self.position), first)
        if self.budget or self.steps == math.inf:
            return
        if self._has_numbers or self._batches.are_numbers:
            learner.describe("planned steps", f"{self.steps:,}")
        else:
            learner.describe("planned samples", f"{self._total * self._samples / self._batches.repeats:,.0f}")
        if self._stream is None and not self._batches.are_numbers:
            learner.describe("planned epochs", f"{self._total / self.per_epoch:.3g}")

    def _lease_numbers(self) -> None:
        """Other map-style data have their own count. A new count begins with the steps that the run has made."""
        learner, made = self._learner, self._in_steps(self._read())
        loader = step_numbers(None if self._stream is not None else description_of(self.loader)).loader
        self.work = in_order(loader)
        assert self.work
        self.work.extent.end = self.work.extent.until = int(min(self.steps, NO_END))
        loader.attach(learner.learner)
        if self.work.is_new:
            if self._stream is not None and self._first_tokens:
                made += learner.ranks.of_leader(learner.steps_of_run)
            self.work.skip_to(made)
        self._numbers = endless(loader)

    @property
    def text_for_seeds(self) -> str:
        """It differs between learners, and after a restart."""
        return f"{self._learner.learner_id} {self._first_tokens}"

    def set_apart(self) -> None:
        """Gives this learner random numbers of its own."""
        seeds_of_process().set_apart(self.text_for_seeds, self._batches.rank, self.dataset)

    def _check_start(self) -> None:
        if self.is_done:
            raise ValueError(
                "the script's checkpoint is at the end of its training, so a new run has nothing to do. Give the "
                "script more epochs or steps, or do not let it resume"
            )
        if not (self._origin.samples or self._learner.has_trained_before):
            raise ValueError(
                "expected all learners to resume from the script's checkpoint, and another has begun the run without "
                "it. Give every site that checkpoint, and launch again with a new --out"
            )

    def __iter__(self) -> Iterator[Any]:
        """Yields the rest of the epoch, or else the next one.

        A restart may find nothing left of its epoch, and the Trainer would take that for the end of the data.
        """
        before = self.taken
        for _ in range(2):
            if self.taken == before and not (self.has_begun and self.is_done):
                for batch in self._batches.rest_of_epoch():
                    self._count_batch(self.loader.epoch)
                    yield batch

    def endless(self) -> Iterator[Any]:
        """Returns the batches of all epochs. `whole_epochs` rises as soon as the last batch of one is taken."""
        return self._endless

    def any_batch(self) -> Any:
        """Returns a batch that does not count as read."""
        plain = self._batches.plain
        if self._stream is not None:
            plain = DataLoader(self._stream, plain.batch_size, collate_fn=plain.collate_fn, drop_last=True)
        return next(iter(plain))

    def after_step(self) -> None:
        """Follows the run, and waits if that has no work for this learner. A GradScaler may have skipped the step."""
        batches, self._stepped = self.taken - self._stepped, self.taken
        if self.accumulated == 1 < batches == self._last_batches:  # The script accumulates by hand.
            self._learner.describe("batches of a step", str(batches))
        self._last_batches = batches
        self.early_stop.look()
        self._advance(max(1, batches // self.accumulated))
        self.attendance.after_step(self._shared(self.position))
        if self._stream is None:  # The run does not know the length of a stream.
            self._keep_epochs_together()

    def await_work(self) -> bool:
        """Returns whether this learner has a further batch. If the run has none, it waits until all are merged."""
        return not self.is_done if self._has_numbers else self._await_work()

    def _await_work(self) -> bool:
        def is_stopped() -> bool:
            self.early_stop.look()
            return self.early_stop.is_due

        repeats = self._batches.owed and not self._has_numbers
        if self.work and not (self.is_done or repeats) and self.work.next_position() is None:
            with self.waiting() as limit_s:
                self._is_merged = not await_work(self.work, self._learner, is_stopped, limit_s, ends=self.ends_loop)
        return not self.is_done

    def end(self) -> None:
        """Notes that this learner trains no further."""
        self._first.announce(math.inf)
        self.attendance.end(self._shared(self.position))

    def steps_of(self, batches: int) -> int:
        """Returns how many steps of so many batches the run has made. An epoch's short last step counts as one."""
        filling = 0 if self._counts_by_numbers else -self.per_epoch % (batches if batches == self.accumulated else 1)
        return int(round(self.read + self.whole_epochs * filling, 3) // batches)

    @property
    def steps_per_learner(self) -> int:
        """An even part of the run's steps, by which a learner that has missed the end numbers its last checkpoint."""
        return self.steps_of(self.accumulated) // share()[1]

    @property
    def owes_evaluation(self) -> bool:
        """Whether the next step is to end an epoch of the script, since the run has ended one without this learner."""
        return self.attendance.owes_evaluation and not self.is_done

    @property
    def stage(self) -> str:
        """A text that changes with the dataset and when the run goes back, but not when it is taken over."""
        timeline, run = this_launch().run_id.partition(".")[0], of_this_learner()  # Only --listen makes one.
        return f"{timeline or (run.returns() if run else '')} {description_of(self.loader)}"

    @property
    def epoch(self) -> float:
        return self._read() / self.per_epoch if self._stream is None else float(self.loader.epoch)

    @property
    def position(self) -> float:
        """Like `epoch`, but an epoch is over once this learner has left it, even if others still read its end."""
        return float(max(self.whole_epochs, self.epoch))

    @property
    def whole_epochs(self) -> int:
        return self.loader.epoch if self._epoch_of_held is None else self._epoch_of_held

    @property
    def script_epoch(self) -> int:
        """The run's epoch as the script numbers it, which a limit changes."""
        return int(self._of_script(self.whole_epochs))

    @property
    def read(self) -> float:
        """About how many batches all learners have taken."""
        return round(self._read_at_step, 6) + self.taken - self._stepped

    @property
    def step(self) -> float:
        """The step of the script's schedule that the run has reached."""
        if self.steps == math.inf:
            return self.read / self.accumulated
        return step if (step := round(self.progress * self.steps, 6)) < self.steps else self.steps - 1

    @property
    def steps_done(self) -> int:
        """The steps after which the script alone would have come as far as the run."""
        return int(self.step if self.steps == math.inf else min(self.steps, round(self.progress * self.steps)))

    @property
    def has_read_all(self) -> bool:
        return not self.budget and self.whole_epochs >= self._epochs

    @property
    def is_done(self) -> bool:
        if self.budget or self._shares:
            return self.early_stop.is_due or self.has_read_all or self.progress >= 1
        return self.early_stop.is_due or self._is_merged or (self._stream is not None and self.has_read_all)

    @property
    def _counts_by_numbers(self) -> bool:
        return self._has_numbers and (self._stream is not None or self.limit > 0)

    def _count_batch(self, epoch: int) -> None:
        if self.has_begun:
            self.attendance.enter(int(self._shared(epoch)))
        self.taken += 1

    def _shared(self, epochs: float) -> float:
        """Converts the loader's epochs to those that all learners' scripts share. A stream has none without a limit."""
        return self._of_script(epochs) if self.uses_epochs and (self.limit or self._stream is None) else 0

    def _of_script(self, epochs: float) -> float:
        return self.read / self.limit if self.limit else epochs

    def _announce_epoch(self) -> None:
        self._first.announce(self._epoch_of_step if self.uses_epochs else math.inf)

    def _keep_epochs_together(self) -> None:
        self._announce_epoch()
        self._epoch_of_step = self.whole_epochs
        if (self.budget or self._total > self.per_epoch) and not self.is_done:
            self._first.wait_if_ahead(self.epoch, self._learner)

    def _advance(self, steps: int) -> None:
        """Takes the numbers of so many steps, and updates the progress."""
        if self.budget:  # It is for the rest of the schedule.
            spent = self._learner.budget()[0] / self.budget
            self.progress = max(self.progress, spent + self._origin.progress * max(0, 1 - spent))
        for _ in range(steps):
            if self._await_work() and self._numbers:
                self._number = max(self._number, int(next(self._numbers)))
        if self._is_merged and self._has_numbers and not self.early_stop.is_due:
            self._number = max(self._number, int(self.steps))
        read = self._number * self.accumulated if self._counts_by_numbers else self._read()
        self._read_at_step = max(self._read_at_step, read)
        if not self.budget:
            self.progress = max(self.progress, self._number / self.steps if self._has_numbers else read / self._total)

    def _without_end(self) -> Iterator[Any]:
        if self._stream is not None:  # Only its next batch shows whether a stream has ended.
            expect_read_ahead(self.loader)
        while True:
            batches = iter(self.loader)
            held = list(islice(batches, 1))
            while held:
                reads_ahead = self._stream is not None or (not self._batches.are_numbers and ends_epoch(self.loader))
                epoch = self.loader.epoch
                held += islice(batches, reads_ahead)
                self._epoch_of_held = epoch if held[1:] else None
                self._count_batch(epoch)
                yield held.pop(0)
                held += islice(batches, not reads_ahead)

    def _in_batches(self, samples: int) -> float:
        return samples * self._batches.repeats / self._samples

    def _in_steps(self, batches: float) -> int:
        epochs, rest = divmod(batches, self.limit or self.per_epoch or math.inf)
        return int(epochs) * math.ceil((self.limit or self.per_epoch) / self.accumulated) + round(
            rest / self.accumulated
        )

    def _read(self) -> float:
        if self._stream is not None:
            return self._skipped
        state, size = self.loader.state_dict(), len(self.loader.dataset)
        read = state["epoch"] * size + state["position"] * self._shares if self._shares else len(Spans(state["read"]))
        return self._in_batches(read) - self._batches.owed * (self._shares or 1)
