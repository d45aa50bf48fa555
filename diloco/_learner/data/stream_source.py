"""Divides an iterable dataset into strands, and says what it cannot do with it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from diloco._base.errors import counted, log_warning
from diloco._learner.data import stream_traits as traits
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.strand import Strand
from diloco._learner.data.stream_position import Place, StreamPosition

_FILES_PER_SHARE = 5  # Then one file more makes a share at most 1.2 times as large as another.


class StreamSource:
    def __init__(self, dataset: Any, share: tuple[int, int], options: dict[str, Any], seed: int | None) -> None:
        self.dataset, self.share, self._options, self._seed = dataset, share, options, seed
        self.files = traits.files_of(dataset)
        self._workers = max(1, options.get("num_workers", 0))
        self._splits_by_worker: bool | None = None
        self._first_state: str | None = None
        self._warned: set[str] = set()

    def why_not_by_file(self) -> str:
        """Says why the stream cannot be divided by file. That must not depend on a learner's ranks or workers."""
        if not self.files:
            return "Give the dataset num_shards and shard(num_shards, index), as Hugging Face's datasets have"
        if traits.node_of(self.dataset) is not None:
            return "Leave out split_dataset_by_node(), since the loader divides the files itself"
        if traits.is_cut(self.dataset):
            return "Select files in place of skip() and take(), which keep the loader from dividing them"
        shares = self.share[1]
        if self.files % shares and self.files < _FILES_PER_SHARE * shares:
            return f"Store it in at least {_FILES_PER_SHARE * shares} files; it has {self.files}"
        return ""

    def own_files(self) -> int:
        return traits.files_of(self._own())

    def _own(self) -> Any:
        return self.dataset.shard(self.share[1], self.share[0])

    def workers(self, by_file: bool) -> int:
        """Returns how many workers can read for one rank."""
        if by_file or self._workers == 1:
            return self._workers
        if self.share[1] > 1 or traits.is_cut(self.dataset):
            why = f"the shares would depend on the number of workers. {self._remedy()}"
        elif not self._workers_differ():
            why = "all would yield the same samples. Let it divide its files by torch.utils.data.get_worker_info()"
        else:
            return self._workers
        self.warn("slow-reading", f"this iterable dataset is read by one worker, not by {self._workers}, because {why}")
        return 1

    def _workers_differ(self) -> bool:
        if self._splits_by_worker is None:
            first, second = (self._trial(self.dataset, (worker, self._workers)) for worker in (0, 1))
            self._splits_by_worker = first != second
        return self._splits_by_worker

    def digest_of_first_file(self) -> str:
        return self._trial(self.dataset.shard(self.files, 0), (0, 1))

    def _trial(self, dataset: Any, worker: tuple[int, int]) -> str:
        """Returns a digest of the first samples. Workers get one seed, so that random augmentation makes no
        difference."""
        options = self._options | {"generator": torch.Generator().manual_seed(0), "collate_fn": len}
        return next(Strand(dataset, (0, 1), worker, Cutter(1, 0, 1, False), 0, Place(), options).pieces()).digest

    def strand(self, position: StreamPosition, index: int, cutter: Cutter) -> Strand:
        strands, ranks = len(position.places), position.own_ranks or 1
        strand = Strand(self.dataset, (0, 1), (0, 1), cutter, position.epoch, position.places[index], self._options)
        if position.by_file:
            return replace(strand, dataset=self._own().shard(strands, index))
        seed = None if self._seed is None or position.own_ranks else self._seed + (index << 20)
        strand = replace(strand, share=self.share, worker=(index // ranks, strands // ranks), seed=seed)
        if self.files:  # A copy, since such a dataset would return to a loaded state in every later loop.
            return replace(strand, dataset=self.dataset.shard(1, 0))
        if self._first_state is None:
            self._first_state = traits.packed_states(self.dataset)
        return replace(strand, first_state=self._first_state)

    def rewind(self) -> None:
        """Rewinds a dataset that keeps its own place, and has been read."""
        if self._first_state and traits.packed_states(self.dataset) != self._first_state:
            self.dataset.load_state_dict(*traits.unpacked_states(self._first_state))

    def position_in_dataset(self) -> dict[str, Any] | None:
        """Returns a position that the script has loaded into a dataset with files, of which only copies are read.

        Releases up to 0.5.0 noted the loader's position in the state of a Hugging Face dataset, under "diloco".
        """
        state, epoch = traits.loaded_state(self.dataset), 0
        if state and (noted := state.get("diloco")):
            if tuple(noted["share"]) != self.share:
                raise ValueError(
                    f"the dataset's state was saved with share = {noted['share']}, and the loader has "
                    f"{list(self.share)}; make the loader as it was then, or do not load the state"
                )
            return dict(noted)
        if state:
            text, epoch = traits.as_text([state, None]), state["epoch"]
        elif not traits.has_own_files(self.dataset):
            return None
        else:
            text = traits.packed_states(self.dataset, None)
            if text == traits.packed_states(self.dataset.shard(1, 0), None):
                return None
        if self.share[1] > 1:
            self.warn(
                "shares-overlap",
                "the state in the dataset does not say how it was divided, so the shares overlap unless all learners "
                "have loaded the same one. Save and load the loader's state_dict() instead",
            )
        return StreamPosition(epoch, places=(Place(state=text),)).saved()

    def warn_of_limits(self, position: StreamPosition, ranks_per_strand: int) -> None:
        if (times := ranks_per_strand * (1 if position.by_file else self.share[1])) > 1:
            remedy = "It needs a file for each rank, and a process group" if position.by_file else self._remedy()
            self.warn(
                "slow-reading",
                f"each rank reads {times} times as much of the iterable dataset as it trains on. {remedy}",
            )
        if position.own_ranks and self.share[1] > 1:
            self.warn(
                "shares-overlap",
                "the dataset divides itself by rank, so shares overlap unless all learners have as many ranks",
            )
        unfinished = [place for place in position.places if not place.ended]
        again = sum(place.taken for place in unfinished if not place.state)
        if again := again + (0 if any(place.state for place in unfinished) else position.skip):
            self.warn(
                "slow-reading",
                f"the iterable dataset is read again for {counted(again, 'sample')}, up to its position. A dataset "
                "with a state_dict() of plain values avoids that",
            )
        if any(place.state for place in unfinished) and traits.has_unsaved_buffer(self.dataset):
            self.warn(
                "data-position",
                "the dataset's state lacks its shuffle buffer, so each worker skips about buffer_size samples now, "
                "and may repeat a few batches. Shuffle the files' contents beforehand if that matters",
            )

    def _remedy(self) -> str:
        return self.why_not_by_file() or "A loader without per_rank or an earlier position divides it by file"

    def warn(self, code: str, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log_warning(code, "%s", text)
