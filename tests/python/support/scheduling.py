"""For the ranks of a job that has more threads than the machine has cores."""

import os


def keep_gloo_from_spinning():
    """A woken thread usually preempts the one that woke it. Gloo's then spins on a lock that the other still holds.
    Threads that start after this call wait for their turn instead."""
    if os.sched_getscheduler(0) == os.SCHED_OTHER:
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
