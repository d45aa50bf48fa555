"""Keeps the workers of torch's data loaders alive while their learner leaves after SIGTERM.

A preemption signals every process, and torchrun signals a rank's whole process group. A worker's death would raise an
error in the middle of the learner's closing, and the ranks of an island still need batches to reach a common step.
"""

from __future__ import annotations

import multiprocessing
import signal
from functools import cache

from torch.utils.data._utils import signal_handling

from diloco._base.light import light


@cache
def shield() -> None:
    """Makes the workers that start from now on obey only their own loader's SIGTERM. They end with their parent."""
    set_handlers = vars(signal_handling)["_set_worker_signal_handlers"]

    def set_ours_too() -> None:
        set_handlers()
        if parent := multiprocessing.parent_process():
            light.obey_sigterm_only_from(parent.pid or 0)

    vars(signal_handling)["_set_worker_signal_handlers"] = set_ours_too


def overlook_deaths() -> None:
    """Keeps a worker that had no shield yet from interrupting the main thread."""
    if getattr(signal.getsignal(signal.SIGCHLD), "__module__", "") == signal_handling.__name__:
        signal.signal(signal.SIGCHLD, lambda *_: None)


def end() -> None:
    """Ends the daemonic children, as Python's exit would. Workers notice a dead parent only after five seconds."""
    for child in multiprocessing.active_children():
        if child.daemon:
            child.terminate()
