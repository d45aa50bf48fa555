"""Under `diloco launch`, a script delivers its last steps even without close(), and shows its stacks if it hangs."""

from __future__ import annotations

import atexit
import faulthandler
import logging
import os
import sys

from diloco._base import config
from diloco._base.log_lines import print_lines
from diloco._learner import exit
from diloco.sigterm import leave_on_sigterm, sigterm_is_free

# With the default --stop-s, these two stay below the 30 s that Slurm gives before SIGKILL. A longer one stretches them.
_DELIVER_S, _MEET_S, _DEFAULT_STOP_S = 15.0, 10.0, 60


def prepare_process() -> None:
    if not config.launched():
        return
    print_lines(logging.WARNING)  # in the form that the launcher reads, however the script formats its own log
    stretch = max(1.0, int(os.environ.get(config.GRACE_VARIABLE, 0)) / _DEFAULT_STOP_S)
    if sigterm_is_free():
        leave_on_sigterm(stretch * _DELIVER_S, meet_s=stretch * _MEET_S)
    faulthandler.register(config.STACKS_SIGNAL, 2)
    atexit.register(_deliver, stretch * _DELIVER_S)


def _deliver(within_s: float) -> None:
    if not hasattr(sys, "last_value"):  # after an exception the weights may be those of half a step
        exit.close_learners(lambda: within_s)
