"""Runs a learner of a trial under Landlock: python -m diloco._launcher.planning.confined SCRATCH COMMAND ...

Its ranks inherit the one confinement. With one each, they could not open each other's shared memory.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from diloco._launcher.planning import scratch

if __name__ == "__main__":
    scratch.confine(scratch.writable_places(Path(sys.argv[1])))
    os.execvp(sys.argv[2], sys.argv[2:])
