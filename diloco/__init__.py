"""Decoupled DiLoCo for PyTorch: learners that never wait, merged by a small native syncer.

Use in training code::

    opt = diloco.DiLoCoOptimizer(optimizer, model, syncer="127.0.0.1:29400")
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

from diloco._base.light import __version__
from diloco.ctl import ctl
from diloco.status import status

# The command and the launcher's programs begin without torch, which takes seconds to import. While this package is
# imported for one of them, sys.argv[0] is the option that stands in the place of the module's name.
_PROGRAMS = ("diloco", "diloco._launcher", "diloco._launcher.node.island", "diloco._launcher.state.fetch")
_IN_THE_COMMAND = "diloco_commands" in sys.modules or (
    sys.argv[:1] in (["-m"], ["-c"]) and sys.orig_argv[-len(sys.argv) :][0].removeprefix("-m") in _PROGRAMS
)

if TYPE_CHECKING or not _IN_THE_COMMAND:
    from diloco._training import *
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'diloco' has no attribute {name!r}")
        training = import_module("diloco._training")
        globals().update({one: getattr(training, one) for one in training.__all__})
        return globals()[name]


__all__ = [
    "CollectiveDiLoCoOptimizer",
    "CollectiveLearner",
    "DiLoCoOptimizer",
    "Drained",
    "Explanation",
    "Learner",
    "ProgressLR",
    "Recovery",
    "StepResult",
    "Syncer",
    "__version__",
    "console",
    "ctl",
    "data",
    "explain",
    "integrations",
    "leave_on_sigterm",
    "logs",
    "metrics",
    "shard_seed",
    "snapshot",
    "status",
]
