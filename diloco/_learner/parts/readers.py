"""The data loaders that follow a learner's steps."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Protocol


class Reader(Protocol):
    """A source of samples whose position the run keeps."""

    samples_given: int  # to all ranks of this process's learner

    def after_step(self) -> None: ...
    def close(self) -> None: ...


@dataclass
class Readers:
    """Tells the attached readers of each step, and closes them with the learner.

    Attributes:
        unsent_reports: For each dataset, a function that sends the last position of a closed reader.
        began_without_record: Whether the run knew no dataset when the first reader was attached.
    """

    attached: dict[Hashable, Reader] = field(default_factory=dict)
    unsent_reports: dict[str, Callable[[], object]] = field(default_factory=dict)
    began_without_record: bool = False

    def after_step(self) -> None:
        for reader in list(self.attached.values()):
            reader.after_step()

    def close(self) -> None:
        while self.attached:
            self.attached.popitem()[1].close()
