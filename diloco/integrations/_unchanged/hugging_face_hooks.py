"""Changes the classes of transformers, so that the script's Trainer joins when it begins to train."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from diloco._base.around import around_all
from diloco._base.imports import after_import
from diloco._base.launch import this_launch
from diloco._loop.handle import LearnerHandle
from diloco.integrations._frameworks import transformers as framework
from diloco.integrations._unchanged.devices import ranks_of_learner
from diloco.integrations._unchanged.script import UnchangedScript
from diloco.integrations._unchanged.services import skip_pushes, turn_pushes_off


class HuggingFaceHooks:
    def __init__(self, script: UnchangedScript) -> None:
        self._script = script
        after_import("transformers.training_args", self._change_arguments)
        after_import("transformers.trainer", self._change_trainer)
        if not script.is_first:
            after_import("transformers.utils.hub", lambda module: skip_pushes(module.PushToHubMixin))

    def _change_arguments(self, module: Any) -> None:
        around_all(module.TrainingArguments, "__post_init__", self._make_arguments)

    def _change_trainer(self, module: Any) -> None:
        around_all(module.Trainer, "__init__", self._make_trainer)
        around_all(module.Trainer, "train", self._train)
        around_all(module.Trainer, "_save_checkpoint", self._save_checkpoint)
        if not self._script.is_first:
            skip_pushes(module.Trainer)

    def _make_arguments(self, make: Callable[[Any], None], args: Any) -> None:
        """Gives new arguments the learner's `output_dir`, where scripts look for a checkpoint before any Trainer."""
        make(args)
        _refuse_common_server(args)
        self._keep_apart(args)

    def _make_trainer(
        self, make: Callable[..., None], trainer: Any, /, model: Any = None, args: Any = None, *more: Any, **named: Any
    ) -> None:
        if args is not None:  # the script may have changed them
            _refuse_common_server(args)
            self._keep_apart(args)
        make(trainer, model, args, *more, **named)

    def _train(self, train: Callable[..., Any], trainer: Any, /, *arguments: Any, **options: Any) -> Any:
        framework.check(trainer)  # before the imports, which an older version may fail
        from diloco.integrations._hugging_face.trainer import unwrap_in_place
        from diloco.integrations.transformers import DiLoCoCallback, join

        script, args = self._script, trainer.args
        joins = not any(isinstance(one, DiLoCoCallback) for one in trainer.callback_handler.callbacks)
        joins = script.begin_training("call of train()", joins=joins)
        self._keep_apart(args)
        if not joins:
            return train(trainer, *arguments, **options)
        if args.world_size != ranks_of_learner():
            raise ValueError(
                f"expected the Trainer to divide its batches among {ranks_of_learner()} ranks, and it trains on each "
                "alone. Without GPUs, set use_cpu=True in its arguments"
            )
        callback = join(trainer, recover=True, split_replicas=None)
        script.until_next_training.callback(trainer.remove_callback, callback)
        script.until_next_training.callback(lambda: unwrap_in_place(trainer.optimizer))
        result = callback._train(train, trainer, *arguments, **options)
        if args.load_best_model_at_end and (best := trainer.state.best_model_checkpoint):
            metric, value = "eval_" + args.metric_for_best_model.removeprefix("eval_"), float(trainer.state.best_metric)
            script.note_best(best, metric, value, greater_is_better=args.greater_is_better)
        script.end_training(LearnerHandle(callback.optimizer).ranks)
        return result

    def _save_checkpoint(self, save: Callable[..., Any], trainer: Any, /, *arguments: Any, **options: Any) -> Any:
        self._script.outputs.before_checkpoint(trainer.args.output_dir, trainer.state.global_step)
        return save(trainer, *arguments, **options)

    def _keep_apart(self, args: Any) -> None:
        if not self._script.is_over:  # Then the learners take turns, so they can write where the script says.
            args.output_dir = self._script.outputs.redirect(args.output_dir)
        if not self._script.is_first:
            turn_pushes_off(args)


def _refuse_common_server(args: Any) -> None:
    """Refuses a vLLM server for several learners, each of which would load its policy into it."""
    has_server = getattr(args, "use_vllm", False) and getattr(args, "vllm_mode", "") == "server"
    if has_server and this_launch().learners > 1:
        raise ValueError(
            "expected a vLLM server for each learner, and those of this site would overwrite each other's policy in "
            "one. Set vllm_mode to colocate, or launch with --learners 1 and give each site its own server"
        )
