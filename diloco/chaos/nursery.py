"""A process that has imported torch and forks learners, so that starting one does not take seconds.

stdin: one LearnerConfig a line, as JSON. stdout: the events `ready`, `born` (pid), `ended` (pid, status), and the
learners' `step` (pid, step). Its learners die with it.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import sys
import traceback
from contextlib import suppress
from typing import NoReturn

import torch

from diloco.chaos import job
from diloco.chaos.learner import SIGNALS, LearnerConfig, say, train
from diloco.demo.data import load_part
from diloco.demo.processes import die_with_parent
from diloco.logs import log_to_stderr


def warm_up() -> None:
    """The first optimizer step imports much of torch. No backward pass: autograd's threads would not survive a fork."""
    optimizer = torch.optim.AdamW(job.make_model(0).parameters())
    optimizer.zero_grad()
    optimizer.step()
    gc.freeze()


def reap(*_: object) -> None:
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            say("ended", pid=ended[0], status=os.waitstatus_to_exitcode(ended[1]))


def live(config: LearnerConfig, text: torch.Tensor, parent: int) -> NoReturn:
    try:
        die_with_parent(parent)
        os.dup2(os.open(config.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644), 2)
        log_to_stderr()
        train(config, text)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main() -> None:
    torch.set_num_threads(1)
    texts = {name: load_part(number, len(job.LEARNERS)) for number, name in enumerate(job.LEARNERS)}
    warm_up()
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    # A timer, since a SIGCHLD that comes just before the read below would not be handled until that returns.
    signal.signal(signal.SIGALRM, reap)
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    parent = os.getpid()
    say("ready")
    for line in sys.stdin:
        config = LearnerConfig(**json.loads(line))
        pid = os.fork()
        if pid == 0:
            live(config, texts[config.learner], parent)
        say("born", pid=pid)


if __name__ == "__main__":
    main()
