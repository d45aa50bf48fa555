"""The place of the checkpoint from which a run has begun.

It is part of a dataset's identity. So the run stores it, and every learner at every site finds it there, whichever
checkpoint its own script has loaded.
"""

from __future__ import annotations

from typing import Any

from diloco._base.patience import RECOVERY_S
from diloco._C_light import DataOrigin
from diloco._learner.parts.session import Session
from diloco._model.native import _C

STEP_NUMBERS = 1 << 40  # A run knows the numbers of its steps as a dataset of this size.


def origin_of_run(session: Session, own: DataOrigin) -> DataOrigin:
    """Returns the script's `own` origin only if the run is new. Otherwise it may have loaded one of its checkpoints."""
    try:
        run = session.run_state(RECOVERY_S, in_detail=True)
    except ConnectionError:
        if any(own):  # A wrong guess would make the run read its data again.
            raise
        return own
    return max((dataset.origin for dataset in run.first.datasets), default=DataOrigin() if run.tokens else own)


def is_first_dataset(session: Session, described: dict[str, Any]) -> bool:
    """Returns whether the run has begun with this dataset. The samples of its origin lie in no other."""
    datasets = session.run_state(RECOVERY_S, in_detail=True).first.datasets
    for first in [one for one in datasets if one.samples != STEP_NUMBERS][:1]:
        is_alike = (first.samples, first.order) == (described["samples"], described["order"])
        return is_alike and _C.digests_agree(list(first.digests), described["digests"])
    return True
