"""Changes the classes of transformers, so that the script's Trainer joins when it begins to train."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import IterableDataset

from diloco._base.config import variable
from diloco._base.errors import log_warning
from diloco.data import share
from diloco.integrations._around import around_all
from diloco.integrations._unchanged.imports import after_import
from diloco.integrations._unchanged.outputs import group_wandb_runs, keep_apart, skip_pushes


class Hooks:
    def __init__(self, *, is_first: bool) -> None:
        self.has_trained = self._has_joined = self._has_warned = False
        self._is_first = is_first
        self._watch = register_optimizer_step_pre_hook(self._warn_of_another_loop)
        group_wandb_runs()
        after_import("transformers.training_args", self._change_arguments)
        after_import("transformers.trainer", self._change_trainer)
        if not is_first:
            after_import("transformers.utils.hub", lambda module: skip_pushes(module.PushToHubMixin))

    def _change_arguments(self, module: Any) -> None:
        around_all(module.TrainingArguments, "__post_init__", self._make_arguments)

    def _change_trainer(self, module: Any) -> None:
        around_all(module.Trainer, "__init__", self._make_trainer)
        around_all(module.Trainer, "train", self._train)
        if not self._is_first:
            skip_pushes(module.Trainer)

    def _make_arguments(self, make: Callable[[Any], None], args: Any) -> None:
        """Gives new arguments the learner's `output_dir`, where scripts look for a checkpoint before any Trainer."""
        make(args)
        keep_apart(args, pushes=self._is_first)

    def _make_trainer(
        self, make: Callable[..., None], trainer: Any, /, model: Any = None, args: Any = None, *more: Any, **named: Any
    ) -> None:
        if args is not None:  # the script may have changed them
            keep_apart(args, pushes=self._is_first)
        make(trainer, model, args, *more, **named)

    def _train(self, train: Callable[..., Any], trainer: Any, /, *arguments: Any, **options: Any) -> Any:
        from diloco.integrations._unchanged.pace import Pace
        from diloco.integrations.transformers import DiLoCoCallback, join

        if self._has_joined:
            raise RuntimeError(
                "--trainer expected one call of train(), whose schedule it stretches over the run, and got a second. "
                "Launch each stage as a script of its own"
            )
        self.has_trained = True
        self._watch.remove()
        keep_apart(trainer.args, pushes=self._is_first)
        if any(isinstance(one, DiLoCoCallback) for one in trainer.callback_handler.callbacks):
            return train(trainer, *arguments, **options)
        self._has_joined = True
        if trainer.args.world_size != (ranks := int(variable("WORLD_SIZE", "1"))):
            raise ValueError(
                f"expected the Trainer to divide its batches among {ranks} ranks, and it trains on each alone. "
                "Without GPUs, set use_cpu=True in its arguments"
            )
        _sample_at_random(trainer.args)
        # With leases an epoch has every sample once, however fast each learner is.
        is_stream = isinstance(trainer.train_dataset, IterableDataset)
        joined = join(trainer, share=share() if is_stream else "lease", recover=True, evaluate_global=True).joined
        assert joined is not None
        trainer.callback_handler.callbacks.insert(0, Pace(joined, finishes_last=self._is_first))
        return joined.train(train, trainer, *arguments, **options)

    def _warn_of_another_loop(self, *_: Any) -> None:
        """Warns once of a step outside a Trainer.

        The error comes only at the script's end, since a Trainer may still follow.
        """
        if not self._has_warned:
            self._has_warned = True
            log_warning(
                "never-joined",
                "the script steps an optimizer outside train() of a Hugging Face Trainer, so --trainer does not join "
                "that training to the run",
            )


def _sample_at_random(args: Any) -> None:
    if (strategy := getattr(args, "train_sampling_strategy", "")) in ("group_by_length", "batch_rebalance"):
        args.train_sampling_strategy = "random"
        log_warning(
            "argument-replaced",
            "--trainer replaces train_sampling_strategy=%r by a random order, so batches may have more padding",
            strategy,
        )
