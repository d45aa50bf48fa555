"""The steps of a ShareLoader over an iterable dataset.

Either all ranks read every strand and keep their part of it, or they read *apart*, each its own strands. Then they
exchange their places in every step, so that each knows the whole position. A rank whose strands have ended gets batches
from the others, so that the ranks end an epoch together.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import cycle
from typing import Any

from diloco._base.errors import Advised
from diloco._learner.data.cutter import Cutter
from diloco._learner.data.strand import PlacedBatch
from diloco._learner.data.stream_position import Place, StreamPosition, loaded_position
from diloco._learner.data.stream_ranks import StreamRanks, UnsendableError, can_talk
from diloco._learner.data.stream_source import StreamSource
from diloco._learner.data.stream_traits import node_of


class Stream:
    def __init__(
        self, dataset: Any, share: tuple[int, int], per_rank: bool, options: dict[str, Any], seed: int | None
    ) -> None:
        """Give a `seed` if other learners read the same samples and keep others of them."""
        self._source, self._per_rank = StreamSource(dataset, share, options, seed), per_rank
        self._files = 0 if per_rank or self._source.why_not_by_file() else self._source.files
        self.position = StreamPosition(files=self._files)
        self.previous = self.position  # before the last batch
        self._readers: dict[int, Iterator[PlacedBatch]] = {}  # by strand; they outlive a loop that is left
        self._open_for: Cutter | None = None
        self._others: StreamRanks | None = None
        self._apart = False
        self._earlier = 0  # samples of the epochs before the position, as far as they are known
        self._together_in: int | None = None  # the epoch in which a batch could not be sent
        self._placed = False  # whether the position has been set, or a loop has begun
        self._read_ahead = False  # whether the dataset may be somewhere else than the position

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_readers": {}, "_open_for": None, "_others": None}

    def load(self, saved: Mapping[str, Any]) -> None:
        position = loaded_position(saved)
        if position.by_file and position.files != self._files:
            raise ValueError(
                f"this position was saved with {position.files} files to divide, and the loader has {self._files}; "
                "make the loader as it was then, or do not load the position"
            )
        self._go_to(position)
        self._placed = True

    @property
    def samples_read(self) -> int:
        return self._earlier + self.position.taken + self.position.skip

    def as_text(self, *, with_states: bool = True) -> str:
        places = self.position.places if with_states else tuple(Place(*place[:2]) for place in self.position.places)
        return json.dumps(self.position._replace(places=places).saved() | {"earlier": self._earlier})

    def load_text(self, text: str) -> None:
        self.load(saved := json.loads(text))
        self._earlier = saved["earlier"]

    def skip_to(self, epoch: int, taken: int) -> None:
        """Goes to that place, from the present position if that is on the way, or else from the epoch's start."""
        on_the_way = self.position.epoch == epoch and self.position.taken <= taken
        start = self.position if on_the_way else StreamPosition(epoch, self._files)
        self._go_to(start._replace(skip=taken - start.taken))
        self._placed, self._earlier = True, self._earlier if epoch else 0

    def start_after(self, samples: int, cutter: Cutter) -> None:
        """Skips that many samples. Only reading tells in which epoch they end."""
        self.skip_to(0, samples)
        next(self.rest_of_epoch(cutter))
        self._go_to(self.previous)
        self._earlier = samples - self.position.taken

    def rewind(self) -> None:
        """Lets others read the dataset from its start. The position stays."""
        self._readers, self._open_for, self._read_ahead = {}, None, True
        self._source.rewind()

    def preview(self, cutter: Cutter) -> Iterator[tuple[int, Any]]:
        """Returns the first batches and their sizes. They do not count as read, and no other rank takes part."""
        self.rewind()
        start = StreamPosition(files=self.position.files, places=(Place(),))
        for piece in self._source.strand(start, 0, cutter).pieces():
            if not piece.samples:
                raise cutter.no_batch(piece.after.taken)
            yield piece.samples, piece.batch

    def rest_of_epoch(self, cutter: Cutter) -> Iterator[Any]:
        if not self._placed and (saved := self._source.position_in_dataset()):
            self.load(saved)
        self._placed = True
        delivered = False
        while True:
            try:
                if self._open_for != cutter:
                    self._open(cutter)
                before = self.position
                piece = self._advance(cutter)
            except BaseException as error:  # A reader that has raised is used up.
                self._go_to(self.position)
                if not isinstance(error, UnsendableError) or self.position.own_ranks:
                    raise
                self._source.warn("slow-reading", f"all ranks read the rest of the epoch, because {error}")
                self._together_in = self.position.epoch
                continue
            ended = self.position.epoch > before.epoch
            if piece is not None and not before.skip:
                self.previous, delivered = before, True
                yield piece.batch
            if ended and delivered:
                return

    def _go_to(self, position: StreamPosition) -> None:
        self.previous = self.position = position
        self._readers, self._open_for, self._read_ahead = {}, None, True

    def _open(self, cutter: Cutter) -> None:
        source = self._source
        if self._read_ahead:
            source.rewind()
        if self._others is None and can_talk(cutter.ranks):
            self._others = StreamRanks(f"{type(source.dataset).__name__}{source.share}", cutter.rank, cutter.ranks)
            if source.files and not self._per_rank and node_of(source.dataset) is None:
                self._compare_files(self._others)
        self._divide(cutter.ranks)
        position = self.position
        if position.skip and len(position.places) == 1 and not self._apart:  # exact, and without making batches
            place = position.places[0]._replace(taken=position.taken + position.skip)
            position = self.position = position._replace(places=(place,), skip=0)
        own = replace(cutter, rank=0, ranks=1) if self._apart else cutter
        source.warn_of_limits(position, 1 if position.epoch == self._together_in else own.ranks)
        self._readers = {
            index: source.strand(position, index, own).pieces()
            for index, place in enumerate(position.places)
            if not place.ended and (not self._apart or index % cutter.ranks == cutter.rank)
        }
        self._open_for, self._read_ahead = cutter, True

    def _divide(self, ranks: int) -> None:
        """Divides the stream into strands. An epoch keeps its first ones, whatever ranks and workers continue it."""
        position, source, own_ranks = self.position, self._source, self._own_ranks(ranks)
        if position.places and position.own_ranks != own_ranks:
            raise ValueError(
                f"this position expected a dataset that divides itself into {position.own_ranks or 1} by rank, and "
                f"this one divides itself into {own_ranks or 1}; use the ranks of then, or do not load the position"
            )
        files = source.own_files() if position.by_file else 0
        self._apart = self._others is not None and (own_ranks > 0 or files >= ranks)
        self._apart &= position.epoch != self._together_in
        if not position.places:
            strands = source.workers(position.by_file)
            if self._others and self._apart:
                strands = ranks * min(self._others.gather(strands))
            self.position = position._replace(own_ranks=own_ranks, places=(Place(),) * min(strands, files or strands))

    def _own_ranks(self, ranks: int) -> int:
        if self._per_rank and ranks > 1:
            if self._others is None:
                raise ValueError(f"per_rank: expected a process group of {ranks} ranks; call init_process_group()")
            return ranks
        node = node_of(self._source.dataset)
        return ranks if self._others and node is not None and len(set(self._others.gather(node))) == ranks else 0

    def _advance(self, cutter: Cutter) -> PlacedBatch | None:
        """Makes one step. Returns None if the epoch has none left."""
        before, places = self.position, list(self.position.places)
        piece, samples = self._step_apart(cutter, places) if self._apart else self._step_together(places)
        after = before._replace(places=tuple(places), skip=max(0, before.skip - samples))
        if piece is None and not (before.taken and after.taken):
            raise cutter.no_batch(after.taken)
        if piece is None and len(places) == 1 and not self._apart:  # The position may lie in a later epoch.
            if not cutter.used(after.taken):
                raise cutter.no_batch(after.taken)
            after = after._replace(skip=max(0, before.taken - cutter.used(after.taken)))
        if all(place.ended for place in places):
            self._earlier += before.taken - after.skip if piece is None and not before.skip else after.taken
            after = after._replace(epoch=after.epoch + 1, places=())
            self._readers, self._open_for, self._read_ahead = {}, None, False
        self.position = after
        return piece

    def _step_together(self, places: list[Place]) -> tuple[PlacedBatch | None, int]:
        """Returns this rank's batch, and the samples of all ranks. It updates `places`."""
        for index in _in_turn(places):
            piece, taken = next(self._readers[index]), places[index].taken
            if piece.digest and self._others:
                self._compare(self._others, f"{self.position.epoch}/{index}/{taken}", piece.digest)
            places[index] = _moved(places[index], piece)
            if piece.samples:
                return piece, piece.after.taken - taken
        return None, 0

    def _compare_files(self, others: StreamRanks) -> None:
        if len(set(files := others.gather(self._source.files))) > 1:
            raise ValueError(
                Advised(
                    f"expected the same dataset on all ranks, got ones of {files} files. Give each rank the whole "
                    "dataset",
                    ", or give ShareLoader per_rank=True",
                )
            )
        if self.position.by_file:
            self._compare(others, "first file", self._source.digest_of_first_file())

    def _compare(self, others: StreamRanks, where: str, digest: str) -> None:
        if not others.agree_on(where, digest):
            self._source.warn(
                "uneven-ranks",
                Advised(
                    "the iterable dataset yields other samples on each rank, and the loader divides them among the "
                    "ranks, so it drops some. If the dataset shuffles, give it one seed on all ranks",
                    ". If it divides itself by rank, give ShareLoader per_rank=True",
                ),
            )

    def _step_apart(self, cutter: Cutter, places: list[Place]) -> tuple[PlacedBatch | None, int]:
        assert self._others is not None
        served: dict[int, PlacedBatch] = {}  # by rank
        while (waiting := [rank for rank in range(cutter.ranks) if rank not in served]) and (turn := _in_turn(places)):
            own, spare = {index % cutter.ranks: index for index in reversed(turn)}, cycle(turn)
            strand_of = {rank: own[rank] if rank in own else next(spare) for rank in waiting}
            read = {
                rank: piece
                for rank, index in strand_of.items()
                if index in self._readers and (piece := next(self._readers[index], None))
            }
            told = {rank: piece._replace(batch=None) if rank == cutter.rank else piece for rank, piece in read.items()}
            for pieces in self._others.gather(told):
                for rank, piece in pieces.items():
                    places[strand_of[rank]] = _moved(places[strand_of[rank]], piece)
                    if piece.samples:
                        served[rank] = read.get(rank, piece)
        if not served or (waiting and cutter.drop_last):
            return None, 0
        if waiting:  # A rank without a last batch would block the others.
            self._source.warn(
                "uneven-ranks", "some ranks repeat another's batch in the last step of an epoch; drop_last omits it"
            )
            last = filter(None, self._others.gather(served.get(cutter.rank)))
            served |= dict(zip(waiting, cycle(last), strict=False))
        return served[cutter.rank], sum(piece.samples for piece in served.values())


def _in_turn(places: list[Place]) -> list[int]:
    """Returns the strands that have not ended, beginning with the one that has given the least."""
    return sorted((index for index, place in enumerate(places) if not place.ended), key=lambda at: places[at].taken)


def _moved(place: Place, piece: PlacedBatch) -> Place:
    return piece.after if piece.after.state or piece.after.ended else place._replace(taken=piece.after.taken)
