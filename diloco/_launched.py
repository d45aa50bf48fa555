"""Under `diloco launch`, a script delivers its last steps even without close(), and shows its stacks if it hangs."""

from __future__ import annotations

import atexit
import faulthandler
import logging
import sys

from diloco import config
from diloco._learner import exit
from diloco._log_lines import print_lines
from diloco.sigterm import leave_on_sigterm, sigterm_is_free

_DELIVER_S = 15.0  # with the ranks' time to meet, this stays below the 30 s that torchrun and Slurm give before SIGKILL


def prepare_process() -> None:
    if not config.launched():
        return
    print_lines(logging.WARNING)  # in the form that the launcher reads, however the script formats its own log
    if sigterm_is_free():
        leave_on_sigterm(_DELIVER_S)
    faulthandler.register(config.STACKS_SIGNAL, 2)
    atexit.register(_deliver)


def _deliver() -> None:
    if not hasattr(sys, "last_value"):  # after an exception the weights may be those of half a step
        exit.close_learners(lambda: _DELIVER_S)
