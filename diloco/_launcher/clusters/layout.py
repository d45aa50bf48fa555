"""Chooses the learners and ranks of a launch with --trainer, from its GPUs and from accelerate's configuration."""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace

from diloco._base.display.command import CommandError
from diloco._base.errors import counted
from diloco._launcher.clusters.local import visible_gpus
from diloco._launcher.options import LaunchOptions
from diloco.integrations._unchanged import accelerate_config
from diloco.integrations._unchanged.accelerate_config import AccelerateConfig


def laid_out(options: LaunchOptions, named: str | None, given: Collection[str]) -> tuple[LaunchOptions, str]:
    """Returns the completed options, and a line about the configuration. `given` are the names of the user's options.

    This machine's default configuration says nothing about the pods of a cluster.
    """
    keys, program = accelerate_config.trl_keys(options.program)
    name = named or keys.get("accelerate_config") or ("kubernetes" not in given and accelerate_config.default_file())
    try:
        config = accelerate_config.read(name, keys) if name and name != "none" else None
    except CommandError as error:
        raise CommandError(f"{error}. To launch without a configuration, give --accelerate-config none") from None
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
