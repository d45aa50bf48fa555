"""Makes the framework's folder from the model that a launch has written, and says how to load it."""

from __future__ import annotations

import filecmp
import json
import shlex
import shutil
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from diloco._errors import coded
from diloco._forms.form import FORM
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.site_copy import learners_directory
from diloco._tools.export.folder import draft_in, fill, is_free, is_ours
from diloco._tools.export.supplements import copy_supplements, drop_unused, form_of


def folders_in(out: Path) -> list[Path]:
    return [folder for folder in (out / "model", *out.glob("model-[0-9]*")) if is_ours(folder)]


def expect_supplements(options: LaunchOptions, *, in_pod: bool) -> None:
    """Lets the syncer take them from learners elsewhere, until one that shares the directory makes a step."""
    directory = options.directory
    if options.learners and not (options.listen or in_pod):
        return
    draft = directory.received.with_suffix(".tmp")
    shutil.rmtree(draft, ignore_errors=True)
    with suppress(OSError, ValueError):
        if not directory.received.exists():
            draft.mkdir(parents=True)
            copy_supplements(directory.learner_states, draft)
            draft.rename(directory.received)
        drop_unused(directory.received)
    shutil.rmtree(draft, ignore_errors=True)


class ModelFolder:
    def __init__(self, options: LaunchOptions) -> None:
        self._options = options
        self._seen, self._text = self._identity(), ""

    def update(self) -> str:
        """Returns the launcher's last line, or "" if this launch has written no model."""
        if (now := self._identity()) != self._seen:
            self._seen, self._text = now, self._about_uploads() + self._write() if now else ""
        return self._text

    def _identity(self) -> tuple[int, int] | None:
        with suppress(OSError):
            found = self._options.model.stat()
            return found.st_ino, found.st_mtime_ns
        return None

    def _about_uploads(self) -> str:
        directory = self._options.directory
        with suppress(OSError):
            since = form.stat().st_mtime if (form := form_of(directory.path)) else 0.0
            if any(draft.stat().st_mtime > since for draft in directory.received.glob("part-form*")):
                text = "Warning: the model's newest configuration was still arriving. The next launch gets the rest."
                return f"{coded('no-model-folder', text)}\n"
            own, expects_own = directory.learner_states / FORM, self._options.learners and self._options.listen
            if form and expects_own and not (own.exists() and filecmp.cmp(form, own)):
                return "No learner in this --out has made a step, so the model's configuration is another learner's.\n"
        return ""

    def _write(self) -> str:
        options = self._options
        if not (form := form_of(learners_directory(options.directory))):
            call = f"safetensors.torch.load_model(model, {json.dumps(str(options.model), ensure_ascii=False)})"
            return f"Build the model as the script does, and load it with {call}. docs/guides/model.md has the details."
        # The script may have saved something under the usual name.
        names = chain(["model"], (f"model-{number}" for number in count(2)))
        folder = next(filter(is_free, (Path(options.out, name) for name in names)))
        try:
            with draft_in(folder) as draft:
                return fill(form, options.model, folder, draft)
        except (OSError, ValueError) as error:
            state = "keeps older weights" if is_ours(folder) else "was not written"
            again = shlex.join(["diloco", "export", options.out, f"{folder}/"])
            return coded("no-model-folder", f"Error: {folder} {state}: {error}. `{again}` tries again.")
