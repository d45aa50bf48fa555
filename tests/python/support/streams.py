"""Iterable datasets of the numbers below `size`, with the habits of real ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch.utils.data import IterableDataset, get_worker_info


class Remembering(IterableDataset):
    """A new iterator goes on where the last one stopped, even at the end. `read` has all that it has yielded."""

    def __init__(self, size: int) -> None:
        self.samples, self.at, self.epoch, self.read = list(range(size)), 0, 0, list[int]()

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        while self.at < len(self.samples):
            self.read.append(self.samples[(self.at + self.epoch) % len(self.samples)])
            self.at += 1
            yield self.read[-1]

    def state_dict(self) -> dict[str, int]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.at = state["at"]


class Files(Remembering):
    """Its files have the given lengths, or one sample each."""

    def __init__(self, lengths: int | Sequence[int]) -> None:
        lengths = [1] * lengths if isinstance(lengths, int) else lengths
        super().__init__(sum(lengths))
        numbers = iter(self.samples)
        self.files = [[next(numbers) for _ in range(length)] for length in lengths]

    @property
    def num_shards(self) -> int:
        return len(self.files)

    def shard(self, num_shards: int, index: int) -> Files:
        part = Files(0)
        part.files, part.read = self.files[index::num_shards], self.read
        part.samples = [sample for file in part.files for sample in file]
        return part


class SelfDividing(IterableDataset):
    """It divides the given samples among the workers, and its iterator has the state."""

    def __init__(self, samples: Sequence[int]) -> None:
        self.samples = samples

    def __iter__(self) -> Iterator[int]:
        info = get_worker_info()
        return _Cursor(self.samples[info.id :: info.num_workers] if info else self.samples)


class _Cursor(Iterator[int]):
    def __init__(self, samples: Sequence[int]) -> None:
        self.samples, self.at = samples, 0

    def __next__(self) -> int:
        if self.at == len(self.samples):
            raise StopIteration
        self.at += 1
        return self.samples[self.at - 1]

    state_dict, load_state_dict = Remembering.state_dict, Remembering.load_state_dict
