"""Keeps the module paths that the pickled models and optimizers of earlier releases name."""

import sys

_MOVED = {
    "_late_load": "_learner.late_load",
    "_learner.first_inputs": "_learner.parts.first_inputs",
    "_optim": "_model.optim",
    "_optim.combined": "_model.combined_optimizer",
    "_several": "_model.combined_optimizer",
    "parameters": "_model.parameters",
    "recovery": "_learner.recovery",
    "recovery.state": "_model.state.state",
}


def keep_released_paths() -> None:
    """Makes each released path a second name of today's module, which must have been imported."""
    for released, current in _MOVED.items():
        parent, _, name = f"diloco.{released}".rpartition(".")
        sys.modules[f"diloco.{released}"] = module = sys.modules[f"diloco.{current}"]
        setattr(sys.modules[parent], name, module)
