"""What a learner knows about its launch. This is the only module that reads or writes the variables which carry that.

The fields that a user sets for a learner without the launcher have a documented variable each, which scripts may read
too. All other fields travel as one JSON object in DILOCO_LAUNCH.
"""

from __future__ import annotations

import json
import os
from typing import Any, NamedTuple

_DESCRIPTION = "DILOCO_LAUNCH"
_DOCUMENTED = ("syncer", "learner_id", "key_file", "syncer_key_file", "share", "run_id", "learner_dir", "ledger_dir")


class Launch(NamedTuple):
    """The launcher gives it to `node/island.py`, which adds what it learns on its host and hands it to the ranks."""

    syncer: str = ""
    learner_id: str = ""
    key_file: str = ""
    syncer_key_file: str = ""
    share: str = ""  # as INDEX/COUNT
    run_id: str = ""  # In a run with sites it is the timeline.
    learner_dir: str = ""
    ledger_dir: str = ""
    is_launched: bool = False  # whether `diloco launch` has started this process
    site: str = ""  # Only a run with sites has one.
    is_joined: bool = False  # whether the syncer is at another site
    run_dir: str = ""  # if the learner can reach the run's directory
    volume: str = ""  # Otherwise it is a pod, and keeps its files in this folder.
    owner: int = 0  # the index of the learner that owns the script's state at this site
    handovers: int = 0  # how often that role has moved
    lockstep: bool = False
    gpus: str = ""  # of this learner on this host, as CUDA names them
    grace_s: int = 0  # between SIGTERM and SIGKILL
    reports: str = ""  # the pipe of rank_reports.py

    @property
    def learners(self) -> int:
        """The number of learners at this site."""
        return int(self.share.rpartition("/")[2] or 1)

    @property
    def is_owner(self) -> bool:
        """Whether this learner runs the site's pauses and the code after the loop."""
        return self.share.startswith(f"{self.owner}/")

    def variables(self) -> dict[str, str]:
        """Returns the variables from which this_launch() reads it again."""
        fields = {name: value for name, value in self._asdict().items() if value}
        documented = {_variable_of(name): fields.pop(name) for name in _DOCUMENTED if name in fields}
        return documented | {_DESCRIPTION: json.dumps(fields)}


def _variable_of(field: str) -> str:
    return f"DILOCO_{field.upper()}"


VARIABLES = (_DESCRIPTION, *map(_variable_of, _DOCUMENTED))


def this_launch() -> Launch:
    documented: dict[str, Any] = {name: os.environ.get(_variable_of(name), "").strip() for name in _DOCUMENTED}
    return Launch(**documented, **json.loads(os.environ.get(_DESCRIPTION) or "{}"))


def update_launch(**fields: Any) -> None:
    """Changes the description for this process, and for those that it starts from now on."""
    os.environ.update(this_launch()._replace(**fields).variables())
