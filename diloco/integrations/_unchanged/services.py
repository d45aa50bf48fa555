"""Keeps apart what the learners of one script send elsewhere: their W&B runs and their pushes to a hub."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from diloco._base.around import around_all
from diloco._base.errors import logger
from diloco._base.launch import this_launch


def group_wandb_runs() -> None:
    """Gives each learner a W&B run in one group.

    Only a run with several sites has an id, and there the directories and addresses differ.
    """
    launch = this_launch()
    folder = launch.run_dir or "run"
    of_site = f"{Path(folder).name}-{zlib.crc32(os.fsencode(folder + launch.syncer)):08x}"
    os.environ.setdefault("WANDB_RUN_GROUP", launch.run_id or of_site)
    os.environ.setdefault("WANDB_NAME", launch.learner_id)
    for name in {"WANDB_NAME", "WANDB_RUN_ID"} & os.environ.keys():
        os.environ[name] = _with_learner(os.environ[name])


def keep_apart(args: Any, *, pushes: bool) -> None:
    """Gives a Trainer's arguments this learner's own run name. A second call changes nothing."""
    if args.run_name:
        args.run_name = _with_learner(args.run_name)
    if not pushes:
        args.push_to_hub = False
        if getattr(args, "log_completions_hub_repo", None):  # of TRL
            args.log_completions_hub_repo = None


def _with_learner(name: str) -> str:
    learner = this_launch().learner_id
    return name if name.endswith(learner) else f"{name}-{learner}"


def skip_pushes(kind: Any) -> None:
    """Turns off the pushes of a class, and of its subclasses, which may have copied the method."""
    for method in {"push_to_hub", "_upload_modified_files"} & vars(kind).keys():
        around_all(kind, method, _skip)
    for subclass in kind.__subclasses__():
        skip_pushes(subclass)


def _skip(push: Callable[..., Any], owner: Any, /, *_: Any, **__: Any) -> None:
    logger.info("[%s] leaves the push to the first learner of the run", this_launch().learner_id)
    if hasattr(owner, "save_model"):  # a Trainer saves before it pushes
        owner.save_model(_internal_call=True)
