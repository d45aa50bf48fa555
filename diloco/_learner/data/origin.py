"""The place of the checkpoint from which a run has begun.

It is part of the text for the order of the run's data. So the run stores it, and every learner at every site finds it
there, whichever checkpoint its own script has loaded.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from diloco._base.patience import RECOVERY_S
from diloco._learner.parts.session import Session
from diloco._model.native import _C


class Origin(NamedTuple):
    samples: int = 0  # These were read before the run began.
    progress: float = 0.0  # This share of the script's schedule had passed.

    @staticmethod
    def in_order(order: str) -> Origin:
        found = re.search(r", after (\d+) samples and ([\d.]+) of the schedule$", order)
        return Origin(int(found[1]), float(found[2])) if found else Origin()

    def added_to(self, order: str) -> str:
        return f"{order}, after {self.samples} samples and {self.progress:.9f} of the schedule" if any(self) else order

    def or_that_of_run(self, session: Session) -> Origin:
        """Returns this origin only if the run is new. Otherwise the script may have loaded one of its checkpoints."""
        try:
            status = session.status(RECOVERY_S)
        except ConnectionError:
            if any(self):  # A wrong guess would make the run read its data again.
                raise
            return self
        if orders := [record["order"] for record in status.get("data", ())]:
            return max(map(Origin.in_order, orders))
        return Origin() if status["run_tokens"] else self


def is_first_dataset(session: Session, described: dict[str, Any]) -> bool:
    """Returns whether the run has begun with this dataset. The samples of its origin lie in no other."""
    for first in session.status(RECOVERY_S).get("data", [])[:1]:
        is_alike = (first["size"], first["order"]) == (described["samples"], described["order"])
        return is_alike and _C.digests_agree(first["digests"], described["digests"])
    return True
