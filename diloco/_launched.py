"""Under `diloco launch`, a script delivers its last steps even without close(), and shows its stacks if it hangs."""

from __future__ import annotations

import atexit
import faulthandler
import logging
import sys

from diloco._base import config, own_gpus
from diloco._base.errors import code_of
from diloco._base.launch import this_launch
from diloco._base.log_lines import print_lines
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._base.rank_reports import Event, report
from diloco._learner import exit, loader_workers, lone_rank
from diloco._learner.trackers import trackers
from diloco._loop.seeds import seed_at_import
from diloco.integrations._frameworks.lone import needs_rank
from diloco.sigterm import DELIVER_S, leave_before_sigkill, sigterm_is_free

# With the default --stop-s, this and DELIVER_S stay below the 30 s before Slurm's SIGKILL. A longer one stretches both.
_MEET_S, _DEFAULT_STOP_S = 10.0, 60
# The syncer's refusals that are about the script. The others are about one process, or about the run.
_OF_THE_SCRIPT = ("buffers", "data", "frozen", "layout", "parts", "settings", "tokens")


def prepare_process() -> None:
    if not config.launched():
        return
    print_lines(logging.WARNING)  # in the form that the launcher reads, however the script formats its own log
    own_gpus.translate()
    lone_rank.hide_rank(unless=needs_rank)
    grace_s = this_launch().grace_s
    stretch = max(1.0, grace_s / _DEFAULT_STOP_S)
    loader_workers.shield()
    seed_at_import()
    trackers.hook()
    if sigterm_is_free():
        leave_before_sigkill(grace_s if grace_s == WHILE_PROGRESSING_S else stretch * DELIVER_S, stretch * _MEET_S)
    faulthandler.register(config.STACKS_SIGNAL, 2)
    atexit.register(_deliver)


def _deliver() -> None:
    if not hasattr(sys, "last_value"):  # after an exception the weights may be those of half a step
        exit.close_learners(lambda: WHILE_PROGRESSING_S)
    elif sys.last_value and code_of(sys.last_value).removeprefix("refused-") in _OF_THE_SCRIPT:
        report(Event.SCRIPT_REFUSED)
