"""Changes the classes of accelerate, so that a script joins when its training loop asks for the first batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch

from diloco._base.around import around_all
from diloco._base.config import variable
from diloco._base.imports import after_import
from diloco._loop.peers import leads_site
from diloco.integrations._hugging_face.trainer import unwrapped
from diloco.integrations._unchanged.loop.driver import LoopDriver
from diloco.integrations._unchanged.loop.file_calls import FileCalls
from diloco.integrations._unchanged.loop.files import Files, bypass
from diloco.integrations._unchanged.loop.source import FORM, Statement, refusal, running_loops, training_loops
from diloco.integrations._unchanged.script import UnchangedScript
from diloco.optimizer import DiLoCoOptimizer


class _Prepared(NamedTuple):
    accelerator: Any
    plain: Any
    loader: Any


class LoopHooks:
    def __init__(self, script: UnchangedScript, name: str) -> None:
        self._script = script
        self._files = Files(script.folder, script.records / f"{name}.files", variable("RANK", "0"), leads=leads_site())
        self._calls = FileCalls(self._files)
        script.destination = self._calls.destination
        script.until_training.callback(self._leave_files_alone)
        script.before_later_training = self._end_loop
        self._prepared: list[_Prepared] = []
        self._loop: LoopDriver | None = None
        self._joined: object = None  # the loop's statement, its frame and its plain loader
        self._outside: list[Statement] = []  # the loops that prepare an optimizer in each iteration, as over folds
        self._was_left = False
        after_import("accelerate.accelerator", self._change_accelerator)
        after_import("accelerate.data_loader", self._change_loaders)

    def close(self, error: BaseException | None = None) -> None:
        """Finishes a loop that the script has left before its end. `error` has ended the script."""
        if self._loop:
            self._loop.close(error)

    def _has_left_loop(self) -> bool:
        """Returns whether the script has been seen outside the joined loop. It may enter that statement again."""
        self._was_left = self._was_left or (self._loop is not None and not self._loop.is_running())
        return self._was_left

    def _end_loop(self) -> None:
        if (loop := self._loop) and (self._script.is_over or self._has_left_loop()):
            self._loop = None
            loop.make_way()

    @property
    def _is_joined_otherwise(self) -> bool:
        return self._script.has_trained and self._loop is None

    def _leave_files_alone(self) -> None:
        """Takes the hooks on files away from a script that trains in another way."""
        if not self._joined:
            self._calls.close()
            self._script.destination = None

    def _change_accelerator(self, module: Any) -> None:
        around_all(module.Accelerator, "prepare_data_loader", self._prepare_loader)
        around_all(module.Accelerator, "prepare_optimizer", self._prepare_optimizer)
        around_all(module.Accelerator, "backward", self._backward)
        around_all(module.Accelerator, "save_state", self._save_state)
        around_all(module.PartialState, "destroy_process_group", self._destroy_group)

    def _change_loaders(self, module: Any) -> None:
        for kind in (module.DataLoaderShard, module.DataLoaderDispatcher):
            around_all(kind, "__iter__", self._iterate)

    def _prepare_loader(
        self, prepare: Callable[..., Any], accelerator: Any, /, data_loader: Any, *more: Any, **named: Any
    ) -> Any:
        loader = prepare(accelerator, data_loader, *more, **named)
        if not self._is_joined_otherwise:
            self._prepared.append(_Prepared(accelerator, data_loader, loader))
        return loader

    def _prepare_optimizer(self, prepare: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        optimizer = prepare(*arguments, **options)
        if isinstance(unwrapped(optimizer), DiLoCoOptimizer) and not self._script.has_trained:
            self._script.begin_training("training loop", joins=False)
        if not self._script.has_trained:
            self._outside = running_loops()
        self._has_left_loop()
        return optimizer

    def _iterate(self, iterate: Callable[[Any], Iterator[Any]], loader: Any) -> Iterator[Any]:
        found = [one for one in self._prepared if one.loader is loader]
        found += [one for one in self._prepared if one.loader.dataset is loader.dataset]  # skip_first_batches()
        may_train = found and torch.is_grad_enabled() and not self._is_joined_otherwise
        loops = training_loops(self._outside) if may_train else []
        which = loops and (loops[0].node, loops[-1].frame, found[0].plain)
        self._joined = self._joined or which
        goes_on = self._loop and (not self._script.is_over or (self._loop.has_epochs_left and which == self._joined))
        if loops and (not goes_on or self._has_left_loop()) and self._script.begin_training("training loop"):
            self._calls.replace_all()
            self._loop = LoopDriver(self._script, self._files, found[0].accelerator, found[0].plain, loader, loops)
        if loops and self._loop and self._loop.has_epochs_left and which == self._joined:
            yield from self._loop.epoch(loader, loops)
        else:
            yield from iterate(loader)

    def _save_state(self, save: Callable[..., Any], accelerator: Any, /, *arguments: Any, **options: Any) -> Any:
        """Saves a checkpoint. If accelerate numbers them, it goes on after those there are."""
        if self._loop and accelerator.project_configuration.automatic_checkpoint_naming:
            folder = Path(accelerator.project_dir, "checkpoints")
            with bypass():
                numbers = [one.name.removeprefix("checkpoint_") for one in folder.glob("checkpoint_*")]
            last = max((int(one) for one in numbers if one.isdecimal()), default=-1)
            if self._files.layers:  # accelerate would refuse a number that the first learner has taken.
                return folder / f"checkpoint_{last}"
            accelerator.project_configuration.iteration = max(accelerator.save_iteration, last + 1)
        return save(accelerator, *arguments, **options)

    def _destroy_group(self, destroy: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        """Keeps the process group for a loop that the script has left early, and that close() has yet to finish."""
        if not (self._loop and self._loop.is_open):
            destroy(*arguments, **options)

    def _backward(self, backward: Callable[..., None], accelerator: Any, /, loss: Any, **options: Any) -> None:
        if self._loop and not self._loop.is_in_epoch and self._has_left_loop():  # A later loop may have any form.
            backward(accelerator, loss, **options)
            self._script.begin_training("training loop")
        elif self._loop:
            self._loop.backward(lambda: backward(accelerator, loss, **options), loss)
        elif self._script.has_trained or not accelerator._optimizers:
            backward(accelerator, loss, **options)
        else:
            raise refusal(
                f"expected the backward pass in a loop of the form {FORM}, or in a function that this "
                "calls, and a loader from accelerate's prepare(). It cannot divide another loop among learners"
            )
