"""What the integrations assume of Hugging Face's Trainer, and of TRL and PEFT, which build on it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from diloco._base.around import around
from diloco.integrations._frameworks import accelerate
from diloco.integrations._frameworks.library import Library, names_in

_TRAINER = "transformers.trainer:Trainer"
TRANSFORMERS = Library(
    "transformers",
    "4.51",
    "5.27.1",
    {
        _TRAINER: "_created_lr_scheduler _get_train_sampler _globalstep_last_logged _inner_training_loop "
        "_load_best_model _load_optimizer_and_scheduler _load_rng_state _maybe_log_save_evaluate "
        "_save_checkpoint _save_optimizer_and_scheduler",
        "transformers.modeling_utils:PreTrainedModel": "_auto_class",
        "transformers.utils.hub:PushToHubMixin": "_upload_modified_files",
    },
    unchecked="_initial_global_step _initial_num_input_tokens_seen _internal_call",
)
TRL = Library("trl", "0.17", "1.21.0", {}, unchecked="_buffered_inputs")  # Only Trainers that generate text have it.
PEFT = Library("peft", "0.15", "0.22.0", {})


def check(trainer: Any = None) -> None:
    """Refuses versions that do not work. TRL and PEFT count only if this Trainer uses them."""
    TRANSFORMERS.check()
    accelerate.check()
    classes = (*type(trainer).__mro__, *type(getattr(trainer, "model", None)).__mro__)
    for library in (TRL, PEFT):
        if any(one.__module__.partition(".")[0] == library.name for one in classes):
            library.check()


def count_tokens(args: Any) -> None:
    """Lets the Trainer count tokens. Before 4.57 the argument is a Boolean, for which "all" is true."""
    if args.include_num_input_tokens_seen in ("no", False, None):
        args.include_num_input_tokens_seen = "all"


def ranks_per_batch(trainer: Any) -> int:
    """Returns how many ranks compute on the same batch. They are neighbours in the order of ranks."""
    if hasattr(trainer, "get_tp_size"):  # from 4.53 on
        return int(trainer.get_tp_size())
    return accelerate.parallel_size(trainer.accelerator, "tp")


def go_to_step(trainer: Any, step: int) -> None:
    """Sets `global_step`, and the counts since which the Trainer averages the loss and speed that it reports."""
    trainer.state.global_step = trainer._globalstep_last_logged = trainer._initial_global_step = step
    tokens = trainer.state.num_input_tokens_seen
    trainer._initial_num_input_tokens_seen = trainer.initial_num_input_tokens_seen_for_session = tokens  # 5.0 to 5.2


def report_own_mean_loss(trainer: Any) -> None:
    """Corrects `train_loss` after go_to_step(). Up to 5.18 at least, the Trainer counts the skipped steps too."""

    def corrected(loss: float) -> float:
        steps, skipped = trainer.state.global_step, vars(trainer).get("_initial_global_step", 0)
        return loss * steps / (steps - skipped) if 0 < skipped < steps else loss

    def log(log: Callable[..., None], /, logs: dict[str, float], *more: Any, **named: Any) -> None:
        if "train_loss" in logs:  # These are also the metrics that train() returns.
            logs["train_loss"] = corrected(logs["train_loss"])
        log(logs, *more, **named)

    def train(loop: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        vars(trainer).pop("_initial_global_step", None)
        result = loop(*arguments, **options)
        is_usual = hasattr(result, "training_loss")  # A subclass may return something else.
        return result._replace(training_loss=corrected(result.training_loss)) if is_usual else result

    if "_initial_global_step" not in names_in(_TRAINER):
        around(trainer, "log", log)
        around(trainer, "_inner_training_loop", train)


class _Filling(dict[str, torch.Tensor]):
    """A batch without samples, on which nothing is computed."""


def make_short_steps(trainer: Any) -> None:
    """Lets the Trainer step on an epoch's last batches, if they are too few and its loader has no length.

    Before 5.27.1 it steps only after `gradient_accumulation_steps` batches, so empty ones are put in front of them.
    """
    taken = 0

    def take(take: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        nonlocal taken
        batches, items = take(*arguments, **options)
        taken, name = len(batches), getattr(trainer.model, "main_input_name", "input_ids")
        filling = _Filling({name: torch.zeros(0, 1, dtype=torch.long)})
        return [filling] * (-taken % trainer.args.gradient_accumulation_steps) + batches, items

    def step(step: Callable[..., Any], /, model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        if isinstance(inputs, _Filling):
            return torch.zeros((), device=trainer.args.device)
        trainer.current_gradient_accumulation_steps = taken  # From 4.55 on, it divides the loss by that.
        return step(model, inputs, *more, **named)

    if TRANSFORMERS.is_before("5.27.1"):
        around(trainer, "get_batch_samples", take)
        around(trainer, "training_step", step)
