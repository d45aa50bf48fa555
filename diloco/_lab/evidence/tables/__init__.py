"""All tables, in the order of the page."""

from diloco._lab.evidence.table import EvidenceTable
from diloco._lab.evidence.tables import (
    adoption,
    asynchronous,
    classic,
    codecs,
    failures,
    lab,
    merge,
    outer,
    quorum,
    restart,
    schedule,
    starvation,
)

TABLES: tuple[EvidenceTable, ...] = (
    merge.TABLE,
    quorum.TABLE,
    schedule.INTERVALS,
    outer.TABLE,
    schedule.MOMENTUM,
    adoption.ADOPT,
    adoption.FRAGMENTS,
    adoption.ANCHOR,
    codecs.TABLE,
    classic.TABLE,
    asynchronous.TABLE,
    restart.TABLE,
    failures.TABLE,
    lab.TABLE,
    starvation.TABLE,
)
