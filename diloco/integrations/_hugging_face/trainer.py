"""What join() changes in one Hugging Face Trainer: when its optimizer is wrapped, and its checkpoints."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from diloco._base.around import around
from diloco._base.config import launched
from diloco._loop.handle import Copies, FrameworkState, LearnerHandle
from diloco._loop.toolkit import hints_of, reshard
from diloco.data import ShareLoader
from diloco.integrations._frameworks import transformers as framework
from diloco.integrations._frameworks.accelerate import parallel_size
from diloco.integrations._hugging_face.state import PROGRESS, TrainerLog, TrainerProgress
from diloco.integrations._shared.averages import AVERAGES, Averages, by_class
from diloco.integrations._shared.outside import with_outside_parameters
from diloco.integrations._shared.recover import first_step, note_option
from diloco.optimizer import DiLoCoOptimizer

_OUTER_STATE = "diloco_outer_state"  # a directory of torch.distributed.checkpoint
_RANK_STATE = "diloco_rank_{0.process_index}_of_{0.world_size}.pt"  # under DeepSpeed
POSITION = "diloco_data.json"


def refuse_unsupported(trainer: Any) -> None:
    state, args = trainer.accelerator.state, trainer.args
    loaded_as = getattr(getattr(trainer.model, "config", None), "distributed_config", None)
    optim = getattr(args.optim, "value", args.optim)
    fsdp2 = "Use FSDP2 (fsdp_config={'version': 2}) or DDP"
    if trainer.is_fsdp_xla_enabled or args.device.type == "xla":
        what = "XLA, whose tensors have no memory that a learner can read. Train on a CPU or a GPU"
    elif trainer.is_fsdp_enabled and getattr(state.fsdp_plugin, "fsdp_version", 1) != 2:
        what = f"FSDP1, which flattens the parameters. {fsdp2}"
    elif any(parallel_size(trainer.accelerator, kind) > 1 for kind in ("cp", "sp")):
        what = f"context or sequence parallelism, under which the Trainer's token count is not reliable. {fsdp2}"
    elif (getattr(loaded_as, "pp_size", None) or 1) > 1:
        what = f"pipeline parallelism (pp_size), under which the Trainer's token count is not reliable. {fsdp2}"
    elif optim in ("lomo", "adalomo") or optim.endswith("_layerwise"):
        what = f"optim='{optim}', which changes the weights during the backward pass. Choose another optimizer"
    else:
        return
    raise ValueError(f"a Trainer cannot be a learner with {what}")


def unwrapped(optimizer: Any) -> Any:
    """Returns the optimizer inside accelerate's AcceleratedOptimizer."""
    return _innermost(optimizer).optimizer if _is_accelerated(optimizer) else optimizer


def _is_accelerated(optimizer: Any) -> bool:
    from accelerate.optimizer import AcceleratedOptimizer

    return isinstance(optimizer, AcceleratedOptimizer)


def _innermost(prepared: Any) -> Any:
    while _is_accelerated(prepared.optimizer):
        prepared = prepared.optimizer
    return prepared


def wrap_in_place(accelerated: Any, model: Any, wrap: Callable[[Any, Any], DiLoCoOptimizer]) -> DiLoCoOptimizer:
    """Puts a learner into accelerate's optimizer, to which the scheduler and the accelerator refer."""
    prepared = _innermost(accelerated)
    found = prepared.optimizer
    if isinstance(found, DiLoCoOptimizer):
        if not found.learner.closed:
            return found
        found = found.inner
    reshard(model)
    wrapper = wrap(found, with_outside_parameters(model, found))
    # It keeps the step() that a GradScaler calls, so setting its attribute would not be enough.
    prepared.__init__(wrapper, device_placement=False, scaler=prepared.scaler)
    return wrapper


def unwrap_in_place(accelerated: Any) -> None:
    """Takes a closed learner out of accelerate's optimizer again."""
    if _is_accelerated(accelerated) and isinstance(wrapper := unwrapped(accelerated), DiLoCoOptimizer):
        prepared = _innermost(accelerated)
        prepared.__init__(wrapper.inner, device_placement=False, scaler=prepared.scaler)


class JoinedTrainer:
    """Wraps the optimizer as late as possible, when the model is sharded and has the weights of its checkpoint."""

    def __init__(
        self,
        trainer: Any,
        wrap: Callable[[Any, Any], DiLoCoOptimizer],
        schedule: Callable[[DiLoCoOptimizer], Any] | None,
        recover: bool | None,
        patience_s: float | None,
    ) -> None:
        """Hooks into the Trainer.

        `wrap(optimizer, model)` makes the learner, and `wrap(None, engine)` does under DeepSpeed.
        """
        self.trainer, self._wrap, self._schedule = trainer, wrap, schedule
        self._recover, self._patience_s = recover, patience_s
        # A script that has made the learner itself may also have recovered it.
        is_ours = not isinstance(unwrapped(trainer.optimizer), DiLoCoOptimizer)
        self._recovers = launched() and is_ours if recover is None else recover
        self._optimizer: DiLoCoOptimizer | None = None
        self.loader: ShareLoader | None = None  # unless the script has divided its data itself
        self.averages: Averages | None = None
        self.generates_every = 0  # batches, if the Trainer generates its text and counts the tokens then
        framework.report_own_mean_loss(trainer)
        around(trainer, "_load_optimizer_and_scheduler", self._load)
        around(trainer, "_save_optimizer_and_scheduler", self._save)
        if trainer.is_deepspeed_enabled:
            around(trainer, "training_step", self._count_and_step)

    def begin(self, state: Any) -> DiLoCoOptimizer:
        """Joins the run, recovers and attaches the data, before the first step."""
        trainer, optimizer = self.trainer, self.wrapper()
        data = [] if self.loader is None else [self.loader]
        note_option(optimizer, self._recover)
        if self._recovers:
            own: dict[str, FrameworkState] = {PROGRESS: TrainerProgress(trainer), "trainer log": TrainerLog(trainer)}
            self.averages = own[AVERAGES] = Averages(self._holders, trainer.model, optimizer)
            step = first_step(optimizer, [trainer.lr_scheduler], data, own, state.global_step, self._patience_s)
            framework.go_to_step(trainer, max(step, state.best_global_step or 0))  # It must not overwrite that one.
        if self.loader is not None:
            self.loader.attach(optimizer)
        return optimizer

    def _holders(self) -> dict[str, Any]:
        """Returns the objects in which a script may keep a moving average."""
        parts = {name: one for name, one in vars(self.trainer).items() if not (name[0] == "_" and torch.is_tensor(one))}
        return by_class(self.trainer.callback_handler.callbacks) | {"trainer": parts}

    def wrapper(self) -> DiLoCoOptimizer:
        if self._optimizer is None or self._optimizer.learner.closed:
            self._optimizer = self._wrapped()
            if self._schedule is not None:
                self.trainer.lr_scheduler = self.trainer.callback_handler.lr_scheduler = self._schedule(self._optimizer)
                self.trainer._created_lr_scheduler = False
        return self._optimizer

    def _wrapped(self) -> DiLoCoOptimizer:
        hints_of(self.trainer.model).tokenizer = self.trainer.processing_class
        if self.trainer.is_deepspeed_enabled:
            return self._wrap(None, self.trainer.model_wrapped)
        return wrap_in_place(self.trainer.optimizer, self.trainer.model, self._wrap)

    def train(self, train: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        try:
            return train(*arguments, **options)
        except BaseException:
            for optimizer in (self._optimizer, unwrapped(self.trainer.optimizer)):
                if isinstance(optimizer, DiLoCoOptimizer):
                    optimizer.close()
            raise

    def _count_and_step(self, step: Callable[..., Any], /, model: Any, inputs: Any, *more: Any, **options: Any) -> Any:
        """Counts a batch and trains on it. DeepSpeed steps in the backward pass, before the Trainer has counted."""
        assert self._optimizer is not None
        self._optimizer.add_tokens(0 if self.generates_every else self.tokens_of(inputs))
        return step(model, inputs, *more, **options)

    # ---- checkpoints ----

    def _save(self, save: Callable[[str], None], output_dir: str) -> None:
        if self._optimizer is None:
            save(output_dir)
            return
        with LearnerHandle(self._optimizer).saving():
            save(output_dir)
            self._save_learner(self._optimizer, output_dir)

    def _save_learner(self, optimizer: DiLoCoOptimizer, output_dir: str) -> None:
        if self.trainer.is_fsdp_enabled:  # accelerate keeps only torch's own entries of the optimizer's state_dict
            from torch.distributed.checkpoint.state_dict_saver import save as save_shards

            save_shards({"outer": optimizer.outer_state()}, checkpoint_id=Path(output_dir, _OUTER_STATE))
        if self.trainer.is_deepspeed_enabled:
            torch.save(optimizer.state_dict(), Path(output_dir, _RANK_STATE.format(self.trainer.args)))
        if self.loader is not None and self.trainer.args.should_save:
            Path(output_dir, POSITION).write_text(json.dumps(self.loader.state_dict()))

    def _load(self, load: Callable[[str | None], None], checkpoint: str | None) -> None:
        if checkpoint is None:
            return
        if self.loader is not None and (position := Path(checkpoint, POSITION)).exists():
            self.loader.load_state_dict(json.loads(position.read_text()))
        # DeepSpeed has loaded its groups already, and a new scheduler would leave its first learning rate in them.
        groups = self.trainer.optimizer.param_groups if self.trainer.is_deepspeed_enabled else []
        loaded = [dict(group) for group in groups]
        optimizer = self.wrapper()
        for group, options in zip(groups, loaded, strict=True):
            group.update(options)
        with LearnerHandle(optimizer).saving(Copies.ON_THE_HOST):  # FSDP loads into a state that it has asked for.
            load(checkpoint)
        if (own := Path(checkpoint, _RANK_STATE.format(self.trainer.args))).exists():
            optimizer.load_state_dict(torch.load(own, map_location="cpu", weights_only=True))
        if (outer := Path(checkpoint, _OUTER_STATE)).exists():
            _load_outer_state(optimizer, outer)

    def tokens_of(self, batch: Any) -> int:
        """Counts the tokens of a batch as DiLoCoCallback does."""
        trainer = self.trainer
        name = getattr(trainer.model, "main_input_name", "input_ids")
        if name not in batch:
            return int(trainer.args.train_batch_size)
        if trainer.args.include_num_input_tokens_seen == "non_padding":
            if "attention_mask" in batch:
                return int(batch["attention_mask"].sum())
            if (padding := getattr(trainer.processing_class, "pad_token_id", None)) is not None:
                return int((batch[name] != padding).sum())
        return int(batch[name].numel())


def _load_outer_state(optimizer: DiLoCoOptimizer, folder: Path) -> None:
    """Loads the entry "outer" of a distributed checkpoint, with or without its copies of the weights."""
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.state_dict_loader import load

    has_copies = any(
        key.startswith("outer.weights") for key in FileSystemReader(folder).read_metadata().state_dict_metadata
    )
    with LearnerHandle(optimizer).saving(Copies.ON_THE_HOST if has_copies else Copies.NONE):
        load({"outer": optimizer.outer_state()}, checkpoint_id=folder)
