"""Keeps all learners but one from pushing to a hub."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from diloco._base.around import around_all
from diloco._base.errors import logger
from diloco._base.launch import this_launch


def turn_pushes_off(args: Any) -> None:
    """Changes a Trainer's arguments."""
    args.push_to_hub = False
    if getattr(args, "log_completions_hub_repo", None):  # of TRL
        args.log_completions_hub_repo = None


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
