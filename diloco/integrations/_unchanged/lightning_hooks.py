"""Changes Lightning's Trainer, under both of the package's names, so that it joins when it begins to fit.

Lightning's entry point for callbacks would load diloco into every program, and comes too late to choose the devices.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from diloco._base.around import around, around_all
from diloco._base.config import variable
from diloco._base.errors import log_warning
from diloco._base.imports import after_import
from diloco._loop.handle import LearnerHandle
from diloco._loop.peers import leads_site
from diloco.integrations._frameworks import lightning as framework
from diloco.integrations._lightning.missed_epoch import savers_of
from diloco.integrations._unchanged.devices import ranks_of_learner
from diloco.integrations._unchanged.script import UnchangedScript


class LightningHooks:
    def __init__(self, script: UnchangedScript) -> None:
        self._script = script
        self._roots: list[tuple[dict[str, Any], str, Any]] = []  # the attributes that were moved, with their values
        for package in ("lightning.pytorch", "pytorch_lightning"):
            after_import(package, self._change)

    def _change(self, package: Any) -> None:
        around_all(package.Trainer, "__init__", self._make_trainer)
        around_all(package.Trainer, "fit", self._fit)
        around_all(package.Trainer, "save_checkpoint", self._save)
        around_all(package.callbacks.ModelCheckpoint, "setup", self._set_up_checkpoints)
        around_all(package.callbacks.ModelCheckpoint, "_find_last_checkpoints", self._find_last)

    def _make_trainer(self, make: Callable[..., None], trainer: Any, /, **options: Any) -> None:
        if not self._script.has_trained or options.get("devices") != 1:  # Scripts often test on one device.
            ranks = int(variable("LOCAL_WORLD_SIZE", "1"))
            if (given := options.get("devices", "auto")) not in ("auto", -1, ranks):
                log_warning("argument-replaced", "the Trainer gets devices=%d from --ranks, and not %r", ranks, given)
            options |= {"devices": ranks, "num_nodes": ranks_of_learner() // ranks}
        make(trainer, **options)
        if not leads_site():  # or the learners would count the same versions, and write the same logs
            for logger in trainer.loggers:
                self._move_roots(logger, "_root_dir", "_save_dir")

    def _move_roots(self, owner: Any, *names: str) -> None:
        for name in vars(owner).keys() & names:
            self._roots.append((vars(owner), name, vars(owner)[name]))
            vars(owner)[name] = str(self._script.folder)

    def _find_last(self, find: Callable[..., set[str]], /, *arguments: Any) -> set[str]:
        """Looks for `ckpt_path="last"` below the script's own folders, if the ModelCheckpoint has no `dirpath`."""
        for place, name, root in reversed(self._roots):
            place[name] = root
        try:
            return find(*arguments)
        finally:
            for place, name, _ in self._roots:
                place[name] = str(self._script.folder)

    def _save(self, save: Callable[..., None], trainer: Any, /, filepath: Any, *arguments: Any, **options: Any) -> None:
        self._script.outputs.before_saving(filepath)
        save(trainer, filepath, *arguments, **options)

    def _fit(self, fit: Callable[..., None], trainer: Any, /, *arguments: Any, **options: Any) -> None:
        framework.check(trainer)  # before the imports, which an older version may fail
        from diloco.integrations.lightning import DiLoCoCallback

        joins = not any(isinstance(one, DiLoCoCallback) for one in trainer.callbacks)
        joins = self._script.begin_training("call of fit()", joins=joins)
        if not leads_site():  # Until now the script may look there for a checkpoint.
            self._move_roots(trainer, "_default_root_dir")
        for saver in trainer.checkpoint_callbacks:  # Lightning looks for the last checkpoint before their setup().
            self._keep_apart(saver, trainer)
        if not joins:
            return fit(trainer, *arguments, **options)
        trainer.callbacks.insert(0, callback := DiLoCoCallback(recover=True, split_replicas=None))
        self._script.until_next_training.callback(lambda: trainer.callbacks.remove(callback))
        self._script.until_next_training.callback(callback._leave)
        around(callback, "on_load_checkpoint", partial(self._name_folders, own=True))
        around(callback, "on_save_checkpoint", partial(self._name_folders, own=False))
        fit(trainer, *arguments, **options)
        saver = trainer.checkpoint_callback
        if getattr(saver, "monitor", None) and saver.best_model_score is not None:
            best = saver.best_model_path, saver.monitor, float(saver.best_model_score)
            self._script.note_best(*best, greater_is_better=saver.mode == "max")
        learner = LearnerHandle(callback.optimizer)
        if not (learner.steps or leads_site()):
            self._script.view = str(self._script.folder)
            raise SystemExit  # It came too late, and may lack checkpoints that the rest of the script expects.
        self._script.end_training(learner.ranks)
        if callback._plan:
            callback._plan.borrow_metrics()

    def _name_folders(
        self, hook: Callable[..., None], trainer: Any, module: Any, checkpoint: Any, *, own: bool
    ) -> None:
        """Puts the learner's `own` folders into the states of the ModelCheckpoints, or else the script's."""
        hook(trainer, module, checkpoint)
        for saver in savers_of(trainer):
            if (folder := saver.dirpath) and "://" not in folder:
                wanted = os.path.realpath(self._script.outputs.place_of_copy(Path(folder)))
                _move_paths(checkpoint, *((wanted, folder) if own else (folder, wanted)))

    def _set_up_checkpoints(
        self, set_up: Callable[..., None], saver: Any, /, trainer: Any, *more: Any, **named: Any
    ) -> None:
        is_named = saver.dirpath is not None
        set_up(saver, trainer, *more, **named)
        if trainer.state.fn == "fit":
            self._keep_apart(saver, trainer, is_named=is_named)

    def _keep_apart(self, saver: Any, trainer: Any, *, is_named: bool = True) -> None:
        """Gives checkpoints a folder of this learner. Unlike Lightning's default, it outlasts a restart."""
        script, folder = self._script, str(getattr(saver, "dirpath", None) or "")
        if script.is_over:  # Then the learners take turns, so they can write where the script says.
            return
        if "://" in folder:
            if not (leads_site() or folder.endswith(script.folder.name)):
                saver.dirpath = f"{folder}/{script.folder.name}"
        elif folder and not (is_named and script.outputs.is_own(folder)):
            script.outputs.redirect(folder, name := f"checkpoints-{trainer.checkpoint_callbacks.index(saver)}")
            saver.dirpath = str(script.folder / name)


def _move_paths(checkpoint: dict[str, Any], old: str, new: str) -> None:
    """Changes the folder in the state of the ModelCheckpoint that has the old one."""

    def moved(value: Any) -> Any:
        if isinstance(value, dict):
            return {moved(key): moved(one) for key, one in value.items()}
        return new + value.removeprefix(old) if isinstance(value, str) and value.startswith(old) else value

    for key, state in checkpoint.get("callbacks", {}).items():
        if state.get("dirpath") == old:
            checkpoint["callbacks"][key] = moved(state)
