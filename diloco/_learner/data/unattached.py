"""Notices scripts that divide or continue their data without the run. Only the first step can tell that."""

from __future__ import annotations

from dataclasses import dataclass

from diloco._base.errors import log_warning


@dataclass
class _Seen:
    start: bool = False  # A loader that no learner follows has given its first batch.
    numbers: bool = False  # The script has read the numbers of one site's share.
    trains_without_loader: bool = False
    warned: bool = False


_seen = _Seen()


def note_start() -> None:
    _seen.start = True


def note_numbers() -> None:
    _seen.numbers = True
    _warn_of_equal_numbers()


def at_first_step(learner_id: str, *, has_loader: bool, restarted: bool) -> None:
    _seen.trains_without_loader = not has_loader
    _warn_of_equal_numbers()
    if _seen.start and restarted and not has_loader:
        text = (
            "[%s] was restarted, and its ShareLoader begins again. Call optimizer.recover(data=loader) before the loop"
        )
        log_warning("data-position", text, learner_id)
    _seen.start = False


def _warn_of_equal_numbers() -> None:
    if _seen.numbers and _seen.trains_without_loader and not _seen.warned:
        _seen.warned = True
        log_warning(
            "shares-overlap",
            "share() numbers only the learners of this site, so other sites get the same data if the script selects it "
            "by these numbers. A ShareLoader that is given them avoids that, as does shard_seed() for generated data",
        )
