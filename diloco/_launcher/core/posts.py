"""What the launchers of a run tell each other about hosted shards.

Each posts one text at shard 0, reads the others' in the status, and posts again until it reads its own there. The first
site posts the `Roster`, and a site that hosts posts its `Offer`.
"""

from __future__ import annotations

import enum
import json
import re
import zlib
from collections.abc import Mapping
from typing import NamedTuple

_TERM = re.compile(r"([A-Za-z0-9_-]{1,32})\.([1-9][0-9]{0,2})\.([0-9a-f]{8})")
_ADDRESS = re.compile(r"([\w.-]{1,253}|\[[0-9a-fA-F:]{2,45}\]):[0-9]{1,5}", re.ASCII)


class Term(NamedTuple):
    """One stay of a shard at a joined site. A shard that returns to that site has another term."""

    site: str
    shard: int
    tag: str

    def __str__(self) -> str:
        return f"{self.site}.{self.shard}.{self.tag}"

    @classmethod
    def after(cls, site: str, shard: int, timeline: str, epoch: int) -> Term:
        """Returns the term that follows this epoch of the shard. Each start of a shard has a new epoch."""
        return cls(site, shard, f"{zlib.crc32(f'{timeline} {epoch}'.encode()):08x}")

    @classmethod
    def parse(cls, text: str) -> Term:
        if not (found := _TERM.fullmatch(text)):
            raise ValueError(f"expected the term of a hosted shard, got {text!r}")
        return cls(found[1], int(found[2]), found[3])


class Want(enum.StrEnum):
    """What the first site asks of a term's host."""

    WAIT = "wait"  # Run nothing, and keep the files.
    COPY = "copy"  # Copy the shard's files from the first site, and start it.
    HOST = "host"  # Run it. The files at the first site are outdated.
    RETURN = "return"  # Stop it for good, and serve its files.


class Stay(enum.StrEnum):
    """How far the host is with a term."""

    WAITING = "waiting"
    SERVING = "serving"  # The shard listens, and merges if it has a permit.
    PARKED = "parked"  # It has ended for good. If there is an address, its files can be copied there.
    FAILED = "failed"


class Report(NamedTuple):
    stay: Stay
    address: str = ""


class Roster(NamedTuple):
    wants: Mapping[Term, Want]
    hosts: tuple[str, ...] = ()  # the sites that have the operator's consent
    charter: str = ""  # the settings and keys that a host starts its shards with, if the first site can lend any

    def text(self) -> str:
        return json.dumps(self._asdict() | {"wants": {str(term): want for term, want in self.wants.items()}})

    @classmethod
    def parse(cls, text: str) -> Roster:
        fields = json.loads(text)
        wants = {Term.parse(term): Want(want) for term, want in fields["wants"].items()}
        return cls(wants, tuple(fields["hosts"]), fields["charter"])


class Offer(NamedTuple):
    room: int  # for so many shards, which is 0 when the site wants to leave
    learners: int
    reports: Mapping[Term, Report]

    def text(self) -> str:
        return json.dumps(self._asdict() | {"reports": {str(term): one for term, one in self.reports.items()}})

    @classmethod
    def parse(cls, text: str) -> Offer | None:
        """Returns None for a text that is no offer. Any invited site can post one."""
        try:
            fields = json.loads(text)
            reports = {Term.parse(term): Report(Stay(stay), at) for term, (stay, at) in fields["reports"].items()}
            is_sound = all(_ADDRESS.fullmatch(one.address) for one in reports.values() if one.address != "")
            return cls(int(fields["room"]), int(fields["learners"]), reports) if is_sound else None
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
            return None
