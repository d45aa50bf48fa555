"""The names of the package that need torch."""

from diloco import _launched, console, data, integrations, logs, metrics
from diloco._base.moved_modules import keep_released_paths
from diloco._checkpoint.collect import snapshot
from diloco._model.parameters import shard_seed
from diloco._model.state.state import Recovery
from diloco.collective import CollectiveDiLoCoOptimizer, CollectiveLearner
from diloco.explain import Explanation, explain
from diloco.learner import Drained, Learner, StepResult
from diloco.optimizer import DiLoCoOptimizer
from diloco.schedule import ProgressLR
from diloco.sigterm import leave_on_sigterm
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
    "console",
    "data",
    "explain",
    "integrations",
    "leave_on_sigterm",
    "logs",
    "metrics",
    "shard_seed",
    "snapshot",
]

keep_released_paths()
_launched.prepare_process()
