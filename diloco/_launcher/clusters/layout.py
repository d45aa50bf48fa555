"""Chooses the learners and ranks of a launch with --trainer, from its GPUs and from accelerate's configuration."""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import counted
from diloco._launcher.clusters.local import visible_gpus
from diloco._launcher.options import LaunchOptions
from diloco.integrations._unchanged import accelerate_config
from diloco.integrations._unchanged.accelerate_config import AccelerateConfig


def laid_out(options: LaunchOptions, named: str | None, given: Collection[str]) -> tuple[LaunchOptions, str]:
    """Returns the completed options, and a line about the configuration. `given` are the names of the user's options.

    A run of an earlier release goes on as it began, unless a configuration is `named`. On Kubernetes it may be one.
    Only a `named` configuration is refused, because the same command has worked in release 0.3.0.
    """
    keys, program = accelerate_config.trl_keys(options.program)
    name = named or keys.get("accelerate_config") or accelerate_config.default_file()
    if not named and ("kubernetes" in given or _began_without_layout(options)):
        line = f"This run does not use accelerate's configuration {name}, unless you name it with --accelerate-config."
        return options, line if name else ""
    try:
        config = accelerate_config.read(name, keys) if name and name != "none" else None
    except CommandError as error:
        if named:
            raise
        config, line = None, f"This run goes on without a configuration: {error}."
    else:
        line = str(config or "")
    if config:
        options = replace(options, program=program)
    elif "mixed_precision" in keys and not name:
        options = replace(options, program=program, accelerate={"ACCELERATE_MIXED_PRECISION": keys["mixed_precision"]})
    on_cluster = "slurm" in given or "kubernetes" in given
    if config and config.gpus is not None and not on_cluster:
        os.environ.setdefault("CUDA_VISIBLE_DEVICES", config.gpus)
    if "ranks" not in given and options.gpus != 0:
        options = _on_nodes(options, config) if on_cluster else _on_this_host(options, config, "learners" in given)
    if config:
        ranks = options.ranks * options.nodes
        options = replace(options, accelerate=config.variables_for(ranks))
        if config.is_sharded and ranks < config.processes:
            line += f" A learner shards the model over {counted(ranks, 'rank')}, and not over its {config.processes}."
    return options, line


def mark_if_new(options: LaunchOptions) -> None:
    """Lets the later launches of a new run choose as its first one has."""
    if options.trainer and not _began_without_layout(options):
        options.make_directory()
        with suppress(OSError):
            options.directory.layout_mark.touch()


def _began_without_layout(options: LaunchOptions) -> bool:
    run = options.directory
    has_trained = options.model.exists() or any(options.state.glob("*")) or any(Path(options.out).glob("timeline-*"))
    return has_trained and not run.layout_mark.exists()


def _on_nodes(options: LaunchOptions, config: AccelerateConfig | None) -> LaunchOptions:
    if config and not config.kind:
        return options
    return replace(options, ranks=options.gpus or (config.processes if config else 1))


def _on_this_host(options: LaunchOptions, config: AccelerateConfig | None, has_learners: bool) -> LaunchOptions:
    gpus = len(visible_gpus()) - options.syncer_gpus
    if gpus <= 0:
        return options
    if options.gpus or has_learners:
        each = options.gpus or max(1, gpus // options.learners)
    elif config and config.is_sharded:  # The model may not fit on fewer.
        each = next(count for count in range(min(config.processes, gpus), gpus + 1) if gpus % count == 0)
    elif config and not config.kind:
        each = 1
    else:
        each = max((count for count in range(1, gpus) if gpus % count == 0), default=1)
    learners = options.learners if has_learners or options.gpus else gpus // each
    return replace(options, learners=learners, ranks=1 if config and not config.kind else each)
