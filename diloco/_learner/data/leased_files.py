"""The source for a stream whose files are leased. Each worker of each rank reads one file at a time.

The ranks exchange their places after every batch, so each knows the whole position, and all ask for files together.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Any

from torch.utils.data import default_collate

from diloco._base.errors import Advised
from diloco._learner.data import stream_traits as traits
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.identity import name_of_file
from diloco._learner.data.journal import Cursor
from diloco._learner.data.lease import FileLease
from diloco._learner.data.lease_client import LeaseClient
from diloco._learner.data.leased import Leased
from diloco._learner.data.order import permutation
from diloco._learner.data.source import Data, DataRecord, has_oversized
from diloco._learner.data.spans import Spans
from diloco._learner.data.strand import PlacedBatch, Strand, collated
from diloco._learner.data.stream_position import Place

_FILES_PER_READER = 20  # Then at most 5 % of an epoch is unfinished when the first reader begins the next one.
_PROBED_FILES = 4
_WHOLE_FILE = 1 << 60  # `taken` of a finished file, as in the protocol


@dataclass
class _Rest:
    """The last samples of a file, which fill no batch."""

    samples: list[Any]


class LeasedFiles(Leased[FileLease]):
    """A file has a position, which counts through all passes over the files. An epoch has one, unless it is repeated.

    The run also keeps each file's name, so that a stream with other files can continue this one.
    """

    def __init__(self, data: Data) -> None:
        once, self._passes = traits.without_repetition(data.dataset)
        super().__init__(replace(data, dataset=traits.with_exact_state(once)))
        self._files = traits.files_of(data.dataset)
        self._is_shuffled = traits.has_unsaved_buffer(data.dataset)
        self._exact = not traits.has_unsaved_buffer(self._data.dataset)  # Otherwise a state would lose samples.
        self._cursors: dict[int, Cursor] = {}  # of the files that are begun
        self._ended = Spans()  # The loop has the last batch of these, and the run does not know that yet.
        self._before = self._cursors, self._ended  # the cursors before the last batch, and the files that it ended
        self._turns: list[deque[int]] = []  # by rank, the files that it reads
        self._readers: dict[int, Iterator[PlacedBatch]] = {}
        self._rest: list[Any] = []
        self._reported: dict[int, Cursor] = {}  # the cursors as the journal has them
        self._names: dict[int, str] = {}  # on rank 0, by index in the dataset
        self._drawn_names: dict[int, str] = {}  # by position, until the journal has them
        self._may_inherit = False  # whether the run has read other data, which may have had some of these files
        self._per_rank, self._warned = 1, False
        self._ended_files = self._their_samples = 0

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_readers": {}}

    @property
    def moved(self) -> bool:
        return super().moved or any(cursor.taken for cursor in self._cursors.values())

    def order(self) -> dict[str, Any]:
        return {"share": "lease", "samples": None, "files": self._files}

    def _position(self, *, before_last: bool) -> dict[str, Any]:
        cursors, unread = self._before if before_last else (self._cursors, Spans())
        read = (self._read | self._ended) - unread
        return {"epoch": self._epoch, "read": read.edges, "begun": json.dumps(list(cursors.values()))}

    def _load(self, saved: Mapping[str, Any]) -> None:
        cursors = {cursor[0]: Cursor(*cursor) for cursor in json.loads(saved.get("begun", "[]"))}
        super()._load(saved)
        self._cursors, self._ended = self._before = cursors, Spans()
        self._turns, self._readers = [deque() for _ in self._turns], {}

    def _positions_of(self, samples: int) -> Spans:
        """Reads the files in their order to count their samples. The file in which those end counts as unread."""
        sizes: list[int] = []
        while samples >= 0 and len(sizes) < self._files:
            sizes.append(sum(1 for _ in islice(self._data.dataset.shard(self._files, len(sizes)), samples + 1)))
            samples -= sizes[-1]
        if samples < 0:
            return Spans.below(len(sizes) - 1)
        return Spans.below(self._files + self._files * samples // max(1, sum(sizes)))  # Later passes are shuffled.

    def _new_lease(self, client: LeaseClient, record: DataRecord, cutter: Cutter) -> FileLease:
        self._expect_record(record)
        return FileLease(client, self._read)

    def _begin(self, record: DataRecord, cutter: Cutter) -> None:
        self._turns, self._readers, self._per_rank = [deque() for _ in range(cutter.ranks)], {}, 1
        self._may_inherit, self._reported = record.other_data, {}
        if self._lease is not None:
            self._lease.note_loaded(self._ended)
            self._check_files(record)
            if record.other_data and record.is_empty:
                self._inherit_pass(self._lease)
        self._ended = Spans()
        self._draw()
        self._epoch = max(self._epoch, self._lowest_pass() // self._passes)

    def _preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        all_files = self._data.dataset.shard(1, 0)
        strand = Strand(all_files, (0, 1), (0, 1), replace(cutter, rank=0, ranks=1), 0, Place(), self._data.options)
        return ((piece.samples, piece.batch) for piece in strand.pieces())

    def _rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        """Yields batches. A rank that finds no file left begins the next epoch, while the others finish theirs."""
        delivered = False
        while True:
            if self._untrained:
                self._trained()
            try:
                batch = self._next_batch(cutter, may_end=delivered)
            except BaseException:  # A reader that has raised is used up.
                self._readers = {}
                raise
            if not batch:
                return
            delivered = True
            yield batch[0]

    def _next_batch(self, cutter: Cutter, *, may_end: bool) -> list[Any]:
        """Returns the batch in a list, which is empty at the end of the epoch."""
        batch: list[Any] = []
        waiting, cursors, first_pass = set(range(cutter.ranks)), dict(self._cursors), None
        while waiting:
            self._draw()
            lowest = self._lowest_pass()
            if lowest > (first_pass := lowest if first_pass is None else first_pass) + 1:
                raise cutter.no_batch(len(self._rest))
            if len(waiting) == cutter.ranks and lowest // self._passes > self._epoch:
                self._epoch = lowest // self._passes
                if may_end:
                    return []
            place = None
            if cutter.rank in waiting:
                batch, place = self._read_piece(cutter)
            if (served := self._exchange(cutter.rank, place, bool(batch))) is None:
                return self._next_batch(cutter, may_end=may_end)
            waiting -= served
        self._before = cursors, self._ended
        return batch

    def _read_piece(self, cutter: Cutter) -> tuple[list[Any], Place]:
        for file in self._turns[cutter.rank]:
            if file not in self._readers:
                self._readers[file] = self._strand(file, cutter).pieces()
        piece = next(self._readers[self._due(cutter.rank)])
        if not isinstance(piece.batch, _Rest):
            return [piece.batch] if piece.samples else [], piece.after
        self._rest += piece.batch.samples
        if len(self._rest) < cutter.batch_size:
            return [], piece.after
        samples, self._rest = self._rest[: cutter.batch_size], self._rest[cutter.batch_size :]
        return [collated(samples, self._data.options)], piece.after

    def _index(self, file: int) -> int:
        number, index = divmod(file, self._files)
        return int(permutation(self._files, number)[index]) if number else index

    def _strand(self, file: int, cutter: Cutter) -> Strand:
        epoch, cursor, options = file // self._files, self._cursors[file], self._data.options
        if self._is_shuffled:  # The epoch seeds the shuffle buffer, which would put all files into one order.
            epoch = file
        if cutter.drop_last:
            collate = options.get("collate_fn") or default_collate
            options = options | {"collate_fn": partial(_whole_batch, collate, cutter.batch_size)}
        state_at, _, state = cursor.state.partition(" ")
        start, own = Place(cursor.taken, False, state, int(state_at or 0)), Cutter(cutter.batch_size, 0, 1, False)
        return Strand(
            self._data.dataset.shard(self._files, self._index(file)), (0, 1), (0, 1), own, epoch, start, options
        )

    def _exchange(self, rank: int, place: Place | None, has_batch: bool) -> set[int] | None:
        """Returns the ranks that have a batch, or None if dropped work has made all give up their files."""
        self._check_thread()
        lease = self._lease
        held = [file for turn in self._turns for file in turn]
        own = rank, place, has_batch, [file for file in held if lease and not lease.holds(file)]
        told = self._session.ranks.gather((*own, bool(lease and lease.rewind_if_due())))
        if told[0][4]:
            self._cursors, self._reported, self._ended, self._rest = {}, {}, Spans(), []
            self._turns, self._readers = [deque() for _ in self._turns], {}
            return None
        for reader, after in {one[0]: Place(*one[1]) for one in told if one[1]}.items():
            self._advance(reader, after)
        for turn in self._turns:
            for file in set(turn).intersection(told[0][3]):
                turn.remove(file)
                self._forget(file)
        return {one[0] for one in told if one[2]}

    def _advance(self, rank: int, after: Place) -> None:
        self._turns[rank].remove(file := self._due(rank))
        if after.ended:
            self._warn_of_size(after.taken)
            self._ended |= Spans([file, file + 1])
            self._forget(file)
        else:
            state = f"{after.state_at} {after.state}" if after.state and self._exact else self._cursors[file].state
            self._cursors[file] = Cursor(file, 0, after.taken, state)
            self._turns[rank].append(file)

    def _warn_of_size(self, samples: int) -> None:
        """Compares a file that has ended with the earlier ones. The sizes of remote files are not known before."""
        usual = self._their_samples // max(1, self._ended_files)
        self._ended_files, self._their_samples = self._ended_files + 1, self._their_samples + samples
        is_shared = self._lease is not None and self._lease.connected * len(self._turns) > 1
        if is_shared and usual and not self._warned and has_oversized([samples] + [usual] * (self._files - 1)):
            self._warned = True
            self._session.warn(
                "few-files",
                f"a file of the stream has {samples:,} samples and others about {usual:,}, so some ranks begin the "
                "next epoch long before it ends. Store the data in files of similar sizes",
            )

    def _forget(self, file: int) -> None:
        del self._cursors[file]
        self._readers.pop(file, None)

    def _due(self, rank: int) -> int:
        return min(self._turns[rank], key=lambda file: file // self._files)

    def _lowest_pass(self) -> int:
        return min(map(min, self._turns)) // self._files

    def _draw(self) -> None:
        while lacking := [turn for turn in self._turns for _ in range(self._per_rank - len(turn))]:
            cursors, self._per_rank = self._from_lease(partial(self._draw_files, len(lacking)))
            for turn, cursor in zip(lacking, (Cursor(*one) for one in cursors), strict=False):
                turn.append(cursor.at)
                self._cursors[cursor.at] = max(cursor, self._cursors.get(cursor.at, cursor))
            held = {file for turn in self._turns for file in turn}
            self._cursors = {
                file: cursor for file, cursor in self._cursors.items() if file in held or file not in self._read
            }

    def _draw_files(self, count: int, lease: FileLease) -> tuple[list[Cursor], int]:
        """Returns up to `count` files, and how many a rank reads at a time from now on."""
        cursors = []
        for drawn in lease.draw(count):
            name = self._name(self._index(drawn.at)) if self._may_inherit or not drawn.taken else ""
            cursor = max([drawn, *self._inherited(lease, drawn.at, name)])
            if cursor.taken == _WHOLE_FILE:
                lease.pass_over(Cursor(cursor.at, name=name))
            else:
                self._drawn_names[cursor.at] = name
                cursors.append(cursor)
        ranks = max(1, lease.connected) * len(self._turns)
        if 4 * ranks > self._files and not self._warned:
            self._warned = True
            self._session.warn(
                "few-files",
                f"the stream has {self._files} files for about {ranks} ranks, so some begin the next epoch long before "
                f"the others end this one. Store it in {_FILES_PER_READER * ranks} files or more",
            )
        most = self._files // (_FILES_PER_READER * ranks)
        return cursors, max(1, min(self._data.options.get("num_workers", 0), most))

    def _name(self, index: int) -> str:
        if index not in self._names:
            data, digests = self._data, self.described["digests"]
            self._names[index] = name_of_file(
                data.dataset.shard(self._files, index), data.identity, digests, data.options
            )
        return self._names[index]

    def _check_files(self, record: DataRecord) -> None:
        """Warns if a file that the record names has left its place. With identity=, the script vouches for them."""
        named = [one for one in record.cursors if one.name and not one.at >> 32 and self._data.identity is None]
        probed = named[::-1][:: len(named) // 2 + 1]  # Two are enough for a shift, and each costs a file's opening.
        if moved := next((one for one in probed if self._name(self._index(one.at)) not in ("", one.name)), None):
            self._session.warn(
                "data-position",
                Advised(
                    f"file {self._index(moved.at)} of its stream is not the one that the run has read there, so this "
                    "epoch may skip or repeat files. Put the earlier files back",
                    ", or read all anew under another name=",
                ),
            )

    def _inherit_pass(self, lease: FileLease) -> None:
        """Begins in the pass that an earlier stream with some of these files has left unfinished."""
        for index in range(0, self._files, self._files // _PROBED_FILES):
            if cursors := lease.earlier_cursors(self._name(index)):
                lease.claim(Spans.below(cursors[-1].epoch * self._files))
                return

    def _inherited(self, lease: FileLease, file: int, name: str) -> Iterator[Cursor]:
        """Yields how far earlier streams have read this file in the same pass."""
        for cursor in lease.earlier_cursors(name) if self._may_inherit else ():
            if self._due_warning:
                text = Advised(
                    "its stream has other files, and goes on with the unread ones", ". Another name= reads all again"
                )
                self._due_warning = "script-changed", text
            # A shuffle buffer gives the file another order at another position.
            if cursor.epoch == file // self._files and (cursor.taken == _WHOLE_FILE or not self._is_shuffled):
                yield Cursor(file, 0, cursor.taken)

    def _trained(self) -> None:
        ended, self._ended = self._ended, Spans()
        self._read |= ended
        if self._lease is None:
            return
        cursors = [Cursor(file, taken=_WHOLE_FILE) for file in ended]
        for file, cursor in self._cursors.items():
            if cursor.taken != (told := self._reported.get(file, Cursor())).taken:
                cursors.append(cursor._replace(state="") if cursor.state == told.state else cursor)
        self._reported = dict(self._cursors)
        named = [cursor._replace(name=self._drawn_names.pop(cursor.at, "")) for cursor in cursors]
        self._lease.note_trained(ended, named)
        self._lease.renew()


def _whole_batch(collate: Callable[[list[Any]], Any], size: int, samples: list[Any]) -> Any:
    return collate(samples) if len(samples) == size else _Rest(samples)
