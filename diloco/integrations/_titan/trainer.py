"""torchtitan's Trainer as a learner. Its own loop runs, and its checkpoints keep their format."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from importlib.metadata import version
from itertools import islice
from typing import Any

from torchtitan.components.checkpointer import DATALOADER, CheckpointManager
from torchtitan.trainer import Trainer

from diloco._base.around import around
from diloco._base.errors import logger
from diloco._base.launch import this_launch
from diloco._loop.evaluation import on_global_weights
from diloco._loop.finish import finish
from diloco._loop.handle import LearnerHandle
from diloco._loop.toolkit import Template, hints_of
from diloco.integrations._titan.data import data_ranks
from diloco.integrations._titan.leased import LeasedData
from diloco.integrations._titan.position import VERSION, Position, dataset_of
from diloco.metrics import flatten
from diloco.optimizer import DiLoCoOptimizer

_HOW_TO_LOAD = "initial_load_path=PATH in the checkpointer of torchtitan's configuration"


class LearnerTrainer(Trainer):
    """Runs torchtitan's loop as a learner.

    `step` counts this learner's own steps. The learning rate and the end follow the tokens of the whole run.
    """

    optimizers: Any = None  # the wrapper of torchtitan's container, once the checkpoint is loaded

    def __init__(self, config: Any, given_ranks: str | None) -> None:
        # The last checkpoint is always written, since a learner may run without the launcher or its directory.
        self._checkpoints = config.checkpointer is not None
        config.checkpointer = config.checkpointer or CheckpointManager.Config()
        config.optim.enable_accelerator_graph = False  # A replayed step could neither sync nor be scaled.
        super().__init__(config)
        self._saved_last, self._steps_to_skip = False, 0
        engine, microbatch = self.engine, config.training.num_tokens_per_microbatch_per_dp_rank
        mesh = engine.parallelism_context.get_optional_mesh("dp")
        rank, ranks = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
        first, total = data_ranks(given_ranks, ranks)
        self._rank_tokens = microbatch * self.gradient_accumulation_steps
        self._step_tokens = self._rank_tokens * ranks
        self._configured_tokens = self._rank_tokens * total * config.training.steps
        self._leases = given_ranks is None and bool(this_launch().site)

        def build(loader: Any, rank: int = 0, ranks: int = 1) -> Any:
            return loader.build(
                dp_rank=rank,
                dp_world_size=ranks,
                tokenizer=self.tokenizer,
                max_context_length=config.model.max_context_length,
                num_tokens_per_microbatch=microbatch,
                vision_processor=self.vision_processor,
            )

        self.dataloader.close()
        self._own: dict[str, Position] = {}
        if self._leases:
            self.dataloader: Any = LeasedData(config.dataloader, build, (rank, ranks))
        else:
            self.dataloader, place = build(config.dataloader, first + rank, total), f"{first + rank} of {total}"
            self._own["position"] = Position(engine, self.dataloader, place, dataset_of(config.dataloader))
        engine.checkpointer.states[DATALOADER] = self.dataloader
        around(engine.checkpointer, "load", self._load_and_join)
        around(engine.checkpointer, "save", self._save)
        around(engine.optim, "step", self._step)
        around(self.metrics_processor, "log_async", self._log)
        if config.validator is not None:
            around(self.validator, "should_validate", lambda is_due, step: is_due(step) or self._learner.closed)
            around(self.validator, "validate", self._validate)
            around(self.metrics_processor, "log_validation", self._log_validation)

    @property
    def step(self) -> int:
        return int(self.engine.num_completed_steps)

    def _load_and_join(self, load: Callable[[int], bool], step: int = -1) -> bool:
        loaded = self._checkpoints and load(step)
        patience_s = self.config.comm.init_timeout_seconds / 3  # the ranks that wait for rank 0 fail at that timeout
        (model,), optim = self.engine.model_parts, self.engine.optim
        hints_of(model).describe = lambda subject, _: Template("dcp", dict(subject.entries), _HOW_TO_LOAD)
        self.optimizers = DiLoCoOptimizer(optim.optimizers, model, tokens=self._tokens, join_timeout_s=patience_s)
        optim.optimizers = self.optimizers
        self._learner = learner = LearnerHandle(self.optimizers)
        learner.resume_at(self.step)
        learner.describe(VERSION, version("torchtitan"))
        learner.describe("dataset", dataset_of(self.config.dataloader))
        self.optimizers.recover(
            data=self.dataloader.loader if self._leases else (), own=self._own, patience_s=patience_s
        )
        learner.follow_run()  # It comes after recovery, because a donor may be waiting for this learner's first step.
        self._catch_up(learner.earlier_tokens())
        learner.resume_at(self.step)
        if learner.ranks.rank == 0 and not self.optimizers.learner.max_tokens:
            learner.warn(
                "no-budget",
                f"the run has no token budget, so it ends after the {self._configured_tokens} tokens of "
                "training.steps, and a learner's last checkpoint may lack the last steps of the others. For one final "
                f"model, pass --max-tokens {self._configured_tokens} to diloco launch",
            )
        if learner.ranks.rank == 0 and self.step > 0 and learner.budget()[0] == 0:
            learner.warn(
                "schedule-restarts",
                f"the checkpoint is at step {self.step} and the run is new, so the schedule begins again",
            )
        return bool(loaded)

    def _catch_up(self, trained: int) -> None:
        """Skips the steps and data after this learner's stored position that the run already has."""
        seen_per_step = self._rank_tokens // self.engine.parallelism_context.cp
        steps = max(0, trained // self._step_tokens - self.engine.ntokens_seen // seen_per_step)
        if steps and not self._leases:
            self._steps_to_skip = steps
            logger.info("[%s] skips the data of %d steps after step %d", self._learner.learner_id, steps, self.step)
        self.engine.num_completed_steps += steps
        self.engine.ntokens_seen += steps * seen_per_step

    def microbatch_generator(self, data_iterable: Iterable[Any]) -> Any:
        skipped = self._steps_to_skip * self.gradient_accumulation_steps
        return super().microbatch_generator(islice(data_iterable, skipped, None))

    def _step(self, step: Callable[..., Any], loss: Any, *, current_step: int) -> Any:
        """Counts the step before torchtitan does, because the learner stores its position within it."""
        self.engine.num_completed_steps = current_step
        return step(loss, current_step=current_step)

    def _tokens(self) -> int:
        return int(self._step_tokens) if self._learner.ranks.rank == 0 else 0

    def _scheduled_step(self) -> int:
        """Returns the step of the configuration that the run has reached. It is the same on all ranks."""
        tokens, budget = self._learner.scheduled_tokens()
        return int(self.config.training.steps * tokens // (budget or self._configured_tokens))

    def should_continue_training(self) -> bool:
        """Sets the next step's learning rate, or returns False at the end.

        It reads the progress once for the next step, since more tokens may be reported at any moment.
        """
        step = self._scheduled_step()
        if self._learner.closed or step >= self.config.training.steps:
            return False
        for scheduler in self.engine.optim.lr_schedulers:
            scheduler.last_epoch, scheduler.optimizer._opt_called = step - 1, True  # or torch warns of the order
        self.engine.optim.lr_schedulers.step()
        return True

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        super().train_step(data_iterator)
        if self._scheduled_step() >= self.config.training.steps:
            finish(self.optimizers, self.engine.model_parts[0], None)

    def train(self) -> None:
        super().train()
        if not self._saved_last:  # the data ran out, or the others spent the budget between two steps
            self.engine.checkpointer.maybe_wait_for_staging()
            finish(self.optimizers, self.engine.model_parts[0], None)
            self.engine.checkpointer.save(self.step)
            if self.config.validator is not None:
                self.validator.validate(self.engine.model_parts, self.step)

    def _save(self, save: Callable[..., bool], curr_step: int, last_step: bool = False) -> bool:
        self._saved_last = last_step = self._learner.closed
        return (self._checkpoints or last_step) and save(curr_step, last_step=last_step)

    def _log(self, log: Callable[..., None], step: int, loss: Any, *more: Any, **options: Any) -> None:
        self.optimizers.report_loss(loss)
        options["extra_metrics"] |= flatten(self.optimizers.stats())
        log(step, loss, *more, **options)

    def _validate(self, validate: Callable[..., None], *arguments: Any) -> None:
        with on_global_weights(self.optimizers, self.engine.model_parts[0]):
            validate(*arguments)

    def _log_validation(self, log: Callable[..., None], loss: float, *more: Any, **options: Any) -> None:
        self.optimizers.report("eval_loss", loss)
        log(loss, *more, **options)

    def close(self) -> None:
        if self.optimizers is not None:
            self.optimizers.close()
        super().close()
