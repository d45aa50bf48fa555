"""Keeps the module paths that released programs may import, and that pickled models and optimizers name."""

import sys

_MOVED = {
    "_late_load": "_learner.late_load",
    "_learner.first_inputs": "_learner.parts.first_inputs",
    "_optim": "_model.optim",
    "_optim.combined": "_model.combined_optimizer",
    "_several": "_model.combined_optimizer",
    "config": "_base.config",
    "island": "_model.island",
    "parameters": "_model.parameters",
    "recovery": "_learner.recovery",
    "recovery.snapshot": "_checkpoint.collect",
    "recovery.state": "_model.state.state",
}


def keep_released_paths() -> None:
    """Makes each released path a second name of today's module, which must have been imported."""
    for released, current in _MOVED.items():
        parent, _, name = f"diloco.{released}".rpartition(".")
        sys.modules[f"diloco.{released}"] = module = sys.modules[f"diloco.{current}"]
        setattr(sys.modules[parent], name, module)


def keep_submodule_paths(public: str, package: str) -> None:
    """Makes `public.x` import the submodule `x` of `package`. Those that are loaded already are not loaded twice."""
    names = vars(sys.modules[public])
    names["__path__"] = sys.modules[package].__path__
    for path, module in list(sys.modules.items()):
        parent, _, name = path.rpartition(".")
        if parent == package:
            sys.modules[f"{public}.{name}"] = names[name] = module
