"""The frameworks that cannot run as a plain single process."""

import sys


def needs_rank() -> bool:
    """Returns whether the script has imported one. Without RANK, DeepSpeed would look for MPI."""
    return "deepspeed" in sys.modules
