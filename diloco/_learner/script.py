"""Describes how a script trains. That is compared among learners, and with a launched one's last start."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from typing import Any

from torch.optim import Optimizer

from diloco._base.display.units import DESCRIBED_AT, UNIT
from diloco._checkpoint.run_directory import of_this_learner
from diloco._learner.parts.session import Session
from diloco._model.state.schedules import has_stepped, plain
from diloco._model.state.state import State

_LIBRARIES = ("diloco", "torch", "transformers", "tokenizers", "datasets")
_OPTIONS = {"weight_decay": "weight decay", "betas": "betas", "momentum": "momentum", "eps": "eps"}
_MOST, _LONGEST = 16, 200  # The protocol limits the number of texts and their length.


class ScriptReporter:
    """Reports the script's settings after its first steps. Only rank 0 of a learner with a syncer does."""

    def __init__(self, session: Session, state: State) -> None:
        self._session, self._state = session, state
        self.is_due = bool(session.syncer) and session.ranks.rank == 0
        self._first: dict[str, str] = {}
        self._steps = self._first_samples = 0
        run = of_this_learner() if self.is_due else None
        self._file = run.description(session.learner_id) if run else None
        self._before: dict[str, str] = {}  # the description of the last start
        with suppress(OSError, ValueError, TypeError):
            self._before = dict(json.loads(self._file.read_text())) if self._file else {}

    def attach(self, optimizer: Optimizer) -> None:
        """Notes the optimizer's first options. After any step `lr` is left out, since a scheduler may change it."""
        self._first = {
            key: _of_groups(optimizer, key) for key in (*_OPTIONS, *(() if has_stepped(optimizer) else ("lr",)))
        }

    def after_step(self) -> None:
        self._steps += 1
        if self._steps == 1:
            self._first_samples, session = self._samples(), self._session
            may_be_samples = "batch" in session.described and 0 < session.progress.recent[-1] <= self._first_samples
            if unit := session.described.get(UNIT, "samples" * may_be_samples):  # The script may fail in the next step.
                session.native.report_script({UNIT: unit})
        if self._steps == DESCRIBED_AT:
            now = self._report()
            self.is_due = now.get(UNIT) == "steps" and UNIT not in self._session.described  # It is only inferred.
            self._warn_of_changes(now | self._shared_settings())
        elif self._steps > DESCRIBED_AT and self._session.progress.recent[-1] > 1:
            self.is_due = False
            self._report()

    def _report(self) -> dict[str, str]:
        now = {name: ascii(text)[1:-1][:_LONGEST] for name, text in self._described().items() if text}
        self._session.native.report_script(dict(list(now.items())[:_MOST]))
        return now

    def _samples(self) -> int:
        return sum(reader.samples_given for reader in self._session.readers.attached.values())

    def _unit(self) -> str:
        """Returns "steps" or "samples" if the script counts those as its tokens, judging by all but the first step."""
        tokens = list(self._session.progress.recent)[1 - DESCRIBED_AT :]
        if set(tokens) == {1}:
            return "steps"
        return "samples" if 0 < sum(tokens) <= self._samples() - self._first_samples else ""

    def _described(self) -> dict[str, str]:
        session, state = self._session, self._state
        found = {
            f"the version of {name}": str(getattr(sys.modules.get(name), "__version__", "")) for name in _LIBRARIES
        }
        # A loader knows its batch, whereas samples of uneven length may have equal tokens by chance.
        if (
            "batch" not in session.described
            and len(tokens := set(list(session.progress.recent)[1 - DESCRIBED_AT :])) == 1
        ):
            found["tokens per step"] = f"{tokens.pop():,}"
        if optimizer := state.optimizer:
            found["optimizer"] = state.outline()["optimizer"]
            found["learning rate"] = _of_groups(optimizer, "initial_lr") or self._first.get("lr", "")
            found |= {
                name: text for key, name in _OPTIONS.items() if (text := self._first[key]) == _of_groups(optimizer, key)
            }
        return {UNIT: self._unit()} | session.described | found

    def _shared_settings(self) -> dict[str, str]:
        states = self._state.given.get("shared", {})
        values = ((name, *item) for name, state in states.items() if isinstance(state, dict) for item in state.items())
        return {f"{key} of '{name}'": str(value) for name, key, value in values if isinstance(value, int | float)}

    def _warn_of_changes(self, now: dict[str, str]) -> None:
        now.pop("constants", "")  # They have a message of their own.
        before = self._before | {UNIT: now.get(UNIT, "")}  # The unit is only inferred.
        if changed := [
            f"{name} from {before[name]} to {now[name]}" for name in now if before.get(name, now[name]) != now[name]
        ]:
            self._session.warn("script-changed", f"the script has changed since its last start: {'; '.join(changed)}")
        if self._file:
            with suppress(OSError):
                self._file.parent.mkdir(parents=True, exist_ok=True)
                self._file.write_text(json.dumps(now, indent=1) + "\n")


def _of_groups(optimizer: Optimizer, key: str) -> str:
    """Formats an option of all parameter groups.

    A value on a device is left out, because reading it would wait for that.
    """
    values: list[Any] = [group[key] for group in optimizer.param_groups if key in group]
    texts = (
        f"{one:.6g}" if isinstance(one, float) else str(one)
        for one in plain([v for v in values if getattr(v, "is_cpu", True)])
    )
    return " and ".join(dict.fromkeys(texts))
