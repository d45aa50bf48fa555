"""The lifecycle of an unchanged script in one rank: before its training, during it, and afterwards."""

from __future__ import annotations

import json
import os
import sys
import sysconfig
import threading
import tokenize
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from torch.optim.optimizer import register_optimizer_step_pre_hook

from diloco._base.around import around_all, undo_with
from diloco._base.config import variable
from diloco._base.errors import THREE_LINES, log_warning, refused
from diloco._base.imports import after_import
from diloco._base.launch import this_launch
from diloco._loop.handle import Ranks
from diloco._loop.peers import leads_site, mark_finished, mark_unfinished, site_directory
from diloco._loop.seeds import seed_like_the_others, seeds_of_process
from diloco._loop.toolkit import replace_text
from diloco.integrations._unchanged.outputs import Outputs
from diloco.integrations._unchanged.turns import Turns
from diloco.optimizer import in_a_step

_TRAINER_MODULES = ("transformers.trainer", "lightning.pytorch", "pytorch_lightning")
_TRAINER_NAMES = ("Trainer", "Accelerator", "LightningCLI")
_SAVERS = {
    "torch": ["save"],
    "safetensors.torch": ["save_file"],
    "accelerate.accelerator": ["Accelerator.save_state", "Accelerator.save_model"],
    "peft.peft_model": ["PeftModel.save_pretrained"],
    "transformers.modeling_utils": ["PreTrainedModel.save_pretrained"],
    "transformers.processing_utils": ["ProcessorMixin.save_pretrained"],
    "transformers.tokenization_utils_base": ["PreTrainedTokenizerBase.save_pretrained"],
    "transformers.trainer": ["Trainer.save_model", "Trainer.save_state", "Trainer.save_metrics"],
}


class UnchangedScript:
    """Makes the learners of a site look like one run of their script.

    While they train, only one at a time saves to a common path. Afterwards they run the rest of the script one
    after another, and the site's first learner is the last.

    Attributes:
        is_first: Whether this is the first learner of the whole run, which finishes last and pushes to a hub.
        records: The folder in which the site's learners take turns, and note what they have saved.
        saves: How often the script has saved.
        destination: Returns where a save goes in place of the path that the script gives.
        view: The folder that has this learner's files, if they do not count as the script's last ones.
        is_over: Whether the joined training has ended, and this learner has its turn to run the rest of the script.
        before_later_training: Ends a joined loop that the script has left early.
        until_training: Is closed when training begins.
        until_next_training: Is closed when a later training begins, to take diloco out of the script's objects.
    """

    def __init__(self, *, is_first: bool) -> None:
        self.is_first = is_first
        self.folder = Path(this_launch().learner_dir).resolve()
        self.has_trained = self._has_joined = self._has_warned = self.is_over = self._is_saving = False
        self.destination: Callable[[Any], Any] | None = None
        self.before_later_training: Callable[[], None] = lambda: None
        self.until_training, self.until_next_training = ExitStack(), ExitStack()
        self._trains_alone = False
        self.saves, self.view = 0, ""
        self._is_leader, self._pid = variable("RANK", "0") == "0", os.getpid()
        self.records = records = site_directory().script_results
        if leads_site():
            mark_unfinished()
        self.outputs = Outputs(self.folder, records / "copies")
        self._turns = Turns(records, self.folder.name, is_leader=self._is_leader, goes_last=leads_site())
        self._result_file = records / f"{self.folder.name}.json"
        self._result: dict[str, Any] = {}
        self.until_training.enter_context(register_optimizer_step_pre_hook(self._check_another_loop))
        for module, names in _SAVERS.items():
            after_import(module, partial(self._watch_savers, names))
        seed_like_the_others()

    def begin_training(self, what: str, *, joins: bool = True) -> bool:
        """Notes that a training begins, and returns whether to join it. Only the first one is joined.

        Later ones run in the site's first learner as they would without diloco, and the other learners end there.
        `joins` is False for a script that makes its own learner, which may train as often as it likes.
        """
        if self._has_joined:
            self._begin_later_training(what)
            return False
        self.has_trained, self._has_joined, seeds_of_process().are_common = True, joins, False
        self.until_training.close()
        if joins:
            undo_with(self.until_next_training)
        else:  # It would train again if it were repeated.
            self._mark_finished()
        return joins

    def _begin_later_training(self, what: str) -> None:
        self.before_later_training()
        if not self.is_over:
            raise RuntimeError(f"--trainer expected the first {what} to complete, and got a second one before that")
        if not leads_site():
            raise SystemExit
        self.until_next_training.close()
        if self._is_leader and not self._trains_alone:
            text = "only the script's first training belongs to the run. The later ones run in %s alone"
            log_warning("trains-alone", text, this_launch().learner_id)
        self._trains_alone = True

    def note_best(self, checkpoint: str, metric: str, value: float, *, greater_is_better: bool) -> None:
        """Tells the launcher which checkpoint the script has chosen."""
        cost = -value if greater_is_better else value
        self._result["best"] = {"path": checkpoint, "metric": metric, "value": value, "cost": cost}
        if leads_site():  # Its files are the ones that stay in the script's folders.
            self._result["best"]["copy"] = str(self.outputs.place_of_copy(Path(checkpoint)))

    def end_training(self, ranks: Ranks) -> None:
        """Waits until this learner may run the rest of the script. All of `ranks` call it together."""
        self._turns.take(ranks)
        self.is_over = True
        self.publish()

    def close(self) -> None:
        """Publishes the last files of a script that has ended, and lets the next learner go on."""
        self.end_training(Ranks())
        self.is_over = False
        self._turns.close()
        if leads_site() and (folder := self._result.get("unpublished")):
            raise SystemExit(f"The script's folders lack its last files. What it has saved is below {folder}")
        self._mark_finished()

    def publish(self) -> None:
        """Brings the script's folders up to date, once it has trained."""
        if not (self.is_over and self._is_leader):
            return
        try:
            self._result |= {"folders": [str(folder) for folder in self.outputs.publish()], "unpublished": self.view}
            if leads_site():
                self._result["misleading"] = list(map(str, self.outputs.misleading_checkpoints()))
        except OSError as error:
            self._result |= {"folders": [], "unpublished": str(self.folder)}
            log_warning("files-not-kept", "the script's files are only in %s: %s", self.folder, error)
        with suppress(OSError):
            replace_text(self._result_file, json.dumps(self._result), durable=False)

    def _mark_finished(self) -> None:
        if self._is_leader and leads_site():
            mark_finished()

    def _watch_savers(self, names: list[str], module: Any) -> None:
        for name in names:
            kind, _, function = name.rpartition(".")
            around_all(getattr(module, kind) if kind else module, function, self._save)

    def _save(self, save: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        path = next((one for one in (*arguments[1:], *options.values()) if isinstance(one, str | os.PathLike)), None)
        if path and self.destination:
            wanted, path = path, self.destination(path)
            arguments = tuple(path if one is wanted else one for one in arguments)
            options = {key: path if one is wanted else one for key, one in options.items()}
        if path:
            self.outputs.before_saving(path)
        if self._is_saving or os.getpid() != self._pid or threading.current_thread() is not threading.main_thread():
            return save(*arguments, **options)
        self._is_saving, self.saves = True, self.saves + 1
        try:
            with nullcontext() if path is None or self.outputs.is_own(path) else self._turns.briefly():
                result = save(*arguments, **options)
        finally:
            self._is_saving = False
        self.publish()
        return result

    def _check_another_loop(self, *_: Any) -> None:
        """Refuses a step that is not joined. If a Trainer may follow, it warns, and the error waits for the end."""
        if in_a_step():
            raise refused(
                "refused-loop",
                "--trainer expected a Trainer or a loop around accelerate, and the script has a DiLoCoOptimizer in a "
                "loop of its own. That needs no help, so leave out --trainer",
            )
        if self._has_warned:
            return
        text = "the script steps an optimizer that neither a Trainer nor accelerate has prepared"
        if not _may_have_trainer():
            raise refused(
                "refused-loop",
                f"--trainer expected a Trainer or a loop around accelerate, but {text}. If one follows, import it "
                f"before this step. Otherwise leave out --trainer, and write these lines:\n{THREE_LINES}",
            )
        self._has_warned = True
        log_warning("never-joined", "%s, so --trainer does not join that training to the run", text)


def _may_have_trainer() -> bool:
    """Returns whether a Trainer's module is imported, or the script or one of its own modules has a name for one.

    That accelerate is imported says nothing, since the models of transformers import it.
    """
    if not sys.modules.keys().isdisjoint(_TRAINER_MODULES):
        return True
    libraries = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[2]) + os.sep)
    for name, module in list(sys.modules.items()):
        file = str(vars(module).get("__file__") or "") if isinstance(module, ModuleType) else ""
        is_own = name == "__main__" or not (file.startswith(libraries) or "-packages" + os.sep in file)
        if is_own and file.endswith(".py"):
            with suppress(OSError, SyntaxError, tokenize.TokenError), open(file, "rb") as source:
                names = (one.string for one in tokenize.tokenize(source.readline) if one.type == tokenize.NAME)
                if any(one.endswith(_TRAINER_NAMES) for one in names):
                    return True
    return False
