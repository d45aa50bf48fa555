"""Gives a script that logs to W&B or TensorBoard one run, although each of its learners begins one.

Only a site's owner logs where the script says. The others keep theirs in the launch's directory, and upload nothing.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b
from itertools import count
from pathlib import Path
from typing import Any

from diloco._base.around import around_all
from diloco._base.imports import after_import
from diloco._base.launch import this_launch
from diloco._checkpoint.run_directory import RunDirectory

_AXIS = "diloco/step"
_CONTINUING = ("resume", "resume_from", "fork_from")


class Trackers:
    """Hooks the libraries once the script imports them.

    Attributes:
        step: Returns the run's step, once a loop or a Trainer knows it.
        renumbers: Whether the numbers that are logged count only this learner's steps, as a Trainer's do.
    """

    def __init__(self) -> None:
        self.step: Callable[[], int] | None = None
        self.renumbers = self._has_axis = False
        self._runs = count()

    def hook(self) -> None:
        after_import("wandb", self._hook_wandb)
        for module in ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer"):
            after_import(module, self._hook_tensorboard)

    def _hook_tensorboard(self, module: Any) -> None:
        around_all(module.EventFileWriter, "__init__", _open_writer)
        around_all(module.EventFileWriter, "add_event", self._add_event)

    def _add_event(self, add: Callable[..., None], writer: Any, event: Any) -> None:
        if self.step and self.renumbers and event.HasField("summary"):
            event.step = self.step()
        add(writer, event)

    def _hook_wandb(self, wandb: Any) -> None:
        around_all(wandb, "init", self._begin_run)
        around_all(getattr(wandb, "Run", None), "define_metric", self._define_metric)
        around_all(getattr(wandb, "Run", None), "log", self._log)

    def _begin_run(self, begin: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        launch, self._has_axis = this_launch(), False
        given = {name for name in ("id", *_CONTINUING) if options.get(name)}
        if "WANDB_RUN_GROUP" in os.environ or (options.get("mode") or os.environ.get("WANDB_MODE")) == "disabled":
            return begin(*arguments, **options)
        if launch.is_joined or not launch.is_owner:
            return begin(*arguments[:2], **options | {"mode": "offline", "dir": _aside()})
        if not given and "WANDB_RUN_ID" not in os.environ:
            options["id"] = _lasting_id(next(self._runs))
        if given <= {"id"} and "WANDB_RESUME" not in os.environ:
            options["resume"] = "allow"
        return begin(*arguments, **options)

    def _define_metric(self, define: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        self._has_axis |= len(arguments) > 2 or "step_metric" in options
        return define(*arguments, **options)

    def _log(
        self, log: Callable[..., None], run: Any, /, data: Any, step: Any = None, *more: Any, **named: Any
    ) -> None:
        """W&B would otherwise plot over the number of calls, of which one learner makes only a part."""
        if self.step and self.renumbers:
            data = {key: self.step() if str(key).endswith("/global_step") else one for key, one in data.items()}
        elif self.step and step is None:
            if not self._has_axis:
                run.define_metric("*", step_metric=_AXIS)
            data = {**data, _AXIS: self.step()}
        log(run, data, step, *more, **named)


def _open_writer(begin: Callable[..., None], writer: Any, /, logdir: str, *arguments: Any, **options: Any) -> None:
    if not this_launch().is_owner:
        logdir = os.path.join(_aside(), Path(logdir).name)
    begin(writer, logdir, *arguments, **options)


def _directory() -> RunDirectory:
    return RunDirectory(Path(this_launch().run_dir or this_launch().volume))


def _aside() -> str:
    (folder := _directory().trackers / this_launch().learner_id).mkdir(parents=True, exist_ok=True)
    return str(folder)


def _lasting_id(number: int) -> str:
    """Returns an id that outlasts restarts, and changes with the run, with its command and when it goes back."""
    launch = this_launch()
    digest = blake2b(f"{number} {launch.run_id.partition('.')[0]}".encode(), digest_size=6)
    for file in (Path(launch.syncer_key_file), _directory().command_file, _directory().origin_file):
        with suppress(OSError):
            digest.update(file.read_bytes())
    return digest.hexdigest()


trackers = Trackers()
