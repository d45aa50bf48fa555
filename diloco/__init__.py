"""Decoupled DiLoCo for PyTorch: learners that never wait, merged by a small native syncer.

Use in training code::

    opt = diloco.DiLoCoOptimizer(optimizer, model, syncer="127.0.0.1:29400")
"""

from diloco import console, data, integrations, logs, metrics
from diloco._native import __version__
from diloco.collective import CollectiveDiLoCoOptimizer, CollectiveLearner
from diloco.ctl import ctl
from diloco.explain import Explanation, explain
from diloco.learner import Drained, Learner, StepResult
from diloco.optimizer import DiLoCoOptimizer
from diloco.parameters import shard_seed
from diloco.recovery.snapshot import snapshot
from diloco.recovery.state import Recovery
from diloco.schedule import ProgressLR
from diloco.sigterm import leave_on_sigterm
from diloco.status import status
from diloco.syncer import Syncer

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
