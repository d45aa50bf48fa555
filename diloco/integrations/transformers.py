"""The Trainer of Hugging Face transformers as a learner.

trainer = Trainer(model=model, args=args, train_dataset=data)
diloco.integrations.transformers.join(trainer, syncer="127.0.0.1:29400", learner_id="a")
trainer.train()
trainer.save_model()
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from functools import partial
from numbers import Real
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from diloco._base.around import around
from diloco._base.errors import Advised, log_warning
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import checked_limit, finish
from diloco._loop.handle import LearnerHandle
from diloco._loop.share import Share, checked
from diloco.integrations._frameworks import transformers as framework
from diloco.integrations._frameworks.library import missing
from diloco.integrations._hugging_face.trainer import JoinedTrainer, refuse_unsupported, unwrapped
from diloco.integrations._shared.output import claim_folder
from diloco.metrics import flatten
from diloco.optimizer import DiLoCoOptimizer

try:
    from transformers import (
        PrinterCallback,
        ProgressCallback,
        Trainer,
        TrainerCallback,
        TrainerControl,
        TrainerState,
        TrainingArguments,
    )
except ModuleNotFoundError as error:
    raise missing("transformers", error) from None

from diloco.integrations._hugging_face.plan import TrainerPlan

_TRAINER_LOG = logging.getLogger("transformers.trainer")
_PRINTED = ("sync/connected", "sync/contributions_merged", "goodput/fraction")
_NO_METRIC = re.compile(r"^epoch$|_(runtime|time|per_second|num_tokens|tokens_seen)$|_mem_[cg]pu")


def join(
    trainer: Trainer,
    syncer: str | None = None,
    *,
    share: Share = None,
    schedule: Callable[[DiLoCoOptimizer], LRScheduler] | None = None,
    finish_s: float | None = None,
    recover: bool | None = None,
    patience_s: float | None = None,
    evaluate_global: bool = True,
    **options: Any,
) -> DiLoCoCallback:
    """Makes `trainer` a learner from its next `train()` on, and returns the callback that it adds.

    The Trainer's steps and epochs are then the work of all learners together. They divide its dataset, and its schedule
    follows the run. When `train()` returns, this learner's updates are merged and the model has the global weights.
    Another `train()` continues the run. After an exception the learner leaves without waiting for a merge.

    Args:
        trainer: The Trainer.
        syncer: The syncer's address, as for `Learner`.
        share: `(index, count)` for a fixed share, or False if each learner has data of its own. By default the samples
            are leased from the run. With False, the steps, epochs and schedule are this learner's alone.
        schedule: A function that creates a scheduler from the wrapper, such as `diloco.ProgressLR`. That scheduler
            replaces the Trainer's.
        finish_s: How long the end of training waits for the last merge. The default is 600 s.
        recover: Whether a learner that joins a run under way copies the optimizer state, the scheduler and
            `global_step` from a donor. Set it on all learners. The default is True under `diloco launch`.
        patience_s: How long `recover` waits for the syncer or a silent donor.
        evaluate_global: Whether `evaluate()` uses the global weights, and reports its metrics to the run, such as
            `eval_loss`. The model in a checkpoint is then the global one too.
        **options: The keyword arguments of `Learner`.

    Raises:
        ImportError: A library has a version that does not work.
        ValueError: The Trainer uses FSDP1 or another set-up that docs/reference/stacks.md lists as refused. DeepSpeed's
            features are checked when `train()` has made the engine.
    """
    framework.check(trainer)
    refuse_unsupported(trainer)
    plugin = trainer.accelerator.state.deepspeed_plugin if trainer.is_deepspeed_enabled else None
    if plugin and schedule and "scheduler" in plugin.deepspeed_config:
        raise ValueError("expected one schedule, got schedule= and a 'scheduler' in DeepSpeed's config; remove one")
    callback, share = DiLoCoCallback(finish_s=finish_s), checked(share)
    if any(isinstance(other, DiLoCoCallback) and other.joined for other in trainer.callback_handler.callbacks):
        raise ValueError("this Trainer has joined a run already; expected one join(), which holds for every train()")
    trainer.pop_callback(DiLoCoCallback)  # one that was added by hand would count every token a second time

    def wrap(optimizer: Optimizer | None, model: Any) -> DiLoCoOptimizer:
        if optimizer is None:
            from diloco.integrations import deepspeed

            return deepspeed.join(model, syncer, **options)
        return DiLoCoOptimizer(optimizer, model, syncer, **options)

    def load_best_model(load: Callable[[], None]) -> None:
        callback._finish()  # or the way back to the best checkpoint would be merged as this learner's work
        callback._has_run_weights = False
        load()

    callback.joined = JoinedTrainer(trainer, wrap, schedule, recover, patience_s)
    callback._plan = None if share is False else TrainerPlan(callback.joined, share, callback._finish_s)
    around(trainer, "train", callback._train)
    around(trainer, "_load_best_model", load_best_model)
    if evaluate_global:
        around(trainer, "evaluate", callback._evaluate_global)
        around(trainer, "_save_checkpoint", callback._save_global)
    trainer.callback_handler.callbacks.insert(0, callback)  # before those that report what is logged
    return callback


class DiLoCoCallback(TrainerCallback):
    """Counts tokens, logs diloco's metrics, follows the run to its end, and leaves the global weights in the model.

    `join` adds this callback. You can also add it yourself to a Trainer that was given a `DiLoCoOptimizer` in
    `optimizers=`. That Trainer trains as with `share=False`. It cannot be sharded or resumed, and its reporting
    callbacks do not see the metrics.

    The Trainer counts the tokens, so `include_num_input_tokens_seen` becomes "all" if it was off. If a batch has no
    main input, samples are counted, with a warning. The metrics are added to every logged training loss and to
    `state.log_history`, and the console shows three of them.
    """

    def __init__(self, *, finish_s: float | None = None) -> None:
        self._finish_s = checked_limit(finish_s)
        self.joined: JoinedTrainer | None = None
        self._plan: TrainerPlan | None = None
        self._optimizer: DiLoCoOptimizer | None = None
        self._model: Any = None
        self._counted = self._batches = self._generates_every = 0
        self._has_run_weights = False  # whether an evaluation now tells something about the run
        self._ranks_per_batch = 1
        self._counts_samples = False
        self._hidden: set[str] = set()  # metrics that the console does not show

    @property
    def optimizer(self) -> DiLoCoOptimizer:
        """The `DiLoCoOptimizer`, which exists from the start of `train()` on."""
        if self._optimizer is None:
            raise RuntimeError("the Trainer has no DiLoCoOptimizer yet; expected a call of train() before")
        return self._optimizer

    def _train(self, train: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        assert self.joined is not None
        return self.joined.train(partial(self._plan.train, train) if self._plan else train, *arguments, **options)

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        optimizer: Optimizer | None = None,
        model: Any = None,
        **_: Any,
    ) -> None:
        if self._plan:
            self._plan.on_train_begin(state)
        self._batches, self._generates_every = 0, self.joined.generates_every if self.joined else 0
        if not self._generates_every:
            framework.count_tokens(args)
        self._counted, self._model = state.num_input_tokens_seen, model
        if self.joined is None:
            framework.check()
            self._optimizer = _given_by_hand(args, optimizer)
            self._ranks_per_batch = getattr(model, "tp_size", None) or 1
            return
        self._optimizer, self._has_run_weights = self.joined.begin(state), True
        self._counted = state.num_input_tokens_seen  # It may have been recovered.
        if args.save_strategy != "no":
            claim_folder(LearnerHandle(self._optimizer), str(args.output_dir), "output_dir")
        self._ranks_per_batch = framework.ranks_per_batch(self.joined.trainer)
        for other in self.joined.trainer.callback_handler.callbacks:
            if isinstance(other, PrinterCallback | ProgressCallback) and "on_log" not in vars(other):
                around(other, "on_log", self._print)

    def on_epoch_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        if self._plan:
            self._plan.on_epoch_begin(state)
        if not self._batches:  # A callback may have restored the count of an earlier launch.
            self._counted = state.num_input_tokens_seen
            if self.joined and self.joined.averages:
                self.joined.averages.begin()

    def _count(self, args: TrainingArguments, state: TrainerState) -> None:
        """Adds this rank's share of the new tokens.

        The Trainer has the sum over all ranks, and an island adds up what its ranks count.
        """
        new = state.num_input_tokens_seen - self._counted
        if self._generates_every:  # The tokens of one generation are spread over the batches that train on them.
            new //= self._generates_every - self._batches % self._generates_every
        self._counted, self._batches = self._counted + new, self._batches + 1
        if state.num_input_tokens_seen == 0 and args.include_num_input_tokens_seen != "non_padding":
            new = args.train_batch_size * args.world_size
            self._warn_of_samples()
        if self.joined and self.joined.trainer.is_deepspeed_enabled and not self._generates_every:
            return  # the batch was counted before its step
        self.optimizer.add_tokens(len(range(args.process_index, new // self._ranks_per_batch, args.world_size)))

    def _warn_of_samples(self) -> None:
        if not self._counts_samples:
            self._counts_samples = True
            log_warning(
                "tokens-not-counted",
                Advised(
                    "the Trainer finds no tokens in its batches, so each sample counts as one token",
                    ". Set the model's main_input_name to the entry of a batch that has the tokens",
                ),
            )
        _TRAINER_LOG.addFilter(_is_not_about_missing_tokens)

    def on_substep_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        self._count(args, state)

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any
    ) -> None:
        self._count(args, state)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Finishes right after the last step, so that the last evaluation and checkpoint have the global weights."""
        if self._plan:
            self._plan.on_step_end(args, state, control)
        if self.optimizer.finished:  # what the Trainer does by itself at max_steps
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
        if control.should_training_stop or state.global_step >= state.max_steps:
            self._finish()

    def on_epoch_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        if self._plan:
            self._plan.on_epoch_end(args, state, control)
        if control.should_training_stop:
            self._finish()

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        """Stores which checkpoint is the best, since the Trainer may just have deleted the one that was."""
        if self._plan:
            self._plan.on_save(args, state)
        if self._optimizer is not None:
            LearnerHandle(self._optimizer).save_framework_states()

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, float] | None = None,
        **_: Any,
    ) -> None:
        if logs is None or "loss" not in logs or self._optimizer is None:
            return
        self._optimizer.report_loss(float(logs["loss"]))
        metrics = flatten(self._optimizer.stats())
        self._hidden = metrics.keys() - _PRINTED
        state.log_history[-1].update(metrics)
        logs.update(metrics if self.joined else {name: metrics[name] for name in _PRINTED})

    def _evaluate_global(self, evaluate: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        if not self._has_run_weights:
            return evaluate(*arguments, **options)
        if hasattr(self.optimizer, "eval"):  # A schedule-free optimizer must switch modes on its own weights.
            self.optimizer.eval()
        self._has_run_weights = False  # With several datasets, evaluate() calls itself.
        try:
            with on_global_weights(self.optimizer, self._model):
                metrics = evaluate(*arguments, **options)
        finally:
            self._has_run_weights = True
        for name in sorted(metrics or (), key=lambda name: not name.endswith("loss")):  # The run keeps only a few.
            if isinstance(metrics[name], Real) and not _NO_METRIC.search(name):
                self.optimizer.report(name, float(metrics[name]))
        return metrics

    def _save_global(self, save: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
        """Saves a checkpoint with the global weights.

        The best checkpoint must have the weights that were evaluated. The optimizer's state keeps the local ones.
        """
        with on_global_weights(self.optimizer, self._model):
            save(*arguments, **options)

    def _print(self, on_log: Callable[..., Any], /, *arguments: Any, logs: dict[str, Any], **more: Any) -> Any:
        return on_log(*arguments, logs={name: logs[name] for name in logs if name not in self._hidden}, **more)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        _TRAINER_LOG.removeFilter(_is_not_about_missing_tokens)
        if args.load_best_model_at_end and state.best_model_checkpoint and not self.optimizer.learner.closed:
            log_warning(
                "work-dropped",
                "load_best_model_at_end replaced the weights before the last steps were merged, so those are dropped. "
                "Use join(trainer, ...), which merges them first",
            )
            self.optimizer.close()
        self._finish()

    def _finish(self) -> None:
        finish(self.optimizer, self._model, self._finish_s)


def _is_not_about_missing_tokens(record: logging.LogRecord) -> bool:
    """The Trainer would repeat that warning at every batch."""
    return not str(record.msg).startswith("Tried to track the number of tokens")


def _given_by_hand(args: TrainingArguments, optimizer: Optimizer | None) -> DiLoCoOptimizer:
    found = unwrapped(optimizer)
    if getattr(args, "deepspeed_plugin", None) is not None:
        raise ValueError("with DeepSpeed, expected join(trainer, ...) instead of a DiLoCoCallback added by hand")
    if not isinstance(found, DiLoCoOptimizer):
        raise TypeError(
            f"expected the Trainer's optimizer to be a DiLoCoOptimizer, got {type(found).__name__}; use "
            "diloco.integrations.transformers.join(trainer, ...) instead of adding DiLoCoCallback by hand"
        )
    return found
