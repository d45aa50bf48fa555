"""What the integrations assume of accelerate."""

from __future__ import annotations

from typing import Any

from diloco.integrations._frameworks.library import Library
from diloco.integrations._frameworks.torch import TORCH

ACCELERATE = Library(
    "accelerate",
    "1.6",
    "1.16.0",
    {
        "accelerate.accelerator:Accelerator": "_models _optimizers _schedulers",
        "accelerate.data_loader:DataLoaderDispatcher": "_non_blocking",
        "accelerate.data_loader:DataLoaderShard": "_non_blocking",
    },
    # These are keys in the state of torchdata's loader.
    unchecked="_iterator_finished _num_yielded _snapshot _snapshot_step _steps_since_snapshot",
)
# Only the launcher imports its commands, to read a configuration.
ACCELERATE_COMMANDS = ACCELERATE._replace(private={"accelerate.commands.launch": "_validate_launch_command"})


def check() -> None:
    TORCH.check()
    ACCELERATE.check()


def parallel_size(accelerator: Any, kind: str) -> int:
    """Returns the degree of "tp", "cp" or "sp". Before 1.10, there is only a plugin for tensor parallelism."""
    if config := getattr(accelerator, "parallelism_config", None):
        return int(getattr(config, f"{kind}_size", 1))
    return int(getattr(getattr(accelerator.state, "torch_tp_plugin", None), f"{kind}_size", 1))


def skipped_batches(loader: Any) -> int:
    """Returns the batches that a loader leaves out, after skip_first_batches() or with a state that it has loaded."""
    state = getattr(loader, "next_iter_state", None) or {}
    with_workers = state.get("_snapshot", {}).get("_snapshot_step", 0) + state.get("_steps_since_snapshot", 0)
    loaded = 0 if state.get("_iterator_finished") else state.get("_num_yielded", with_workers)
    return int(max(loaded, *(getattr(one, "skip_batches", 0) for one in (loader, loader.batch_sampler))))
