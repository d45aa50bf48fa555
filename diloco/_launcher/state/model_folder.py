"""Makes the framework's folder from the model that a launch has written, and says how to load it."""

from __future__ import annotations

import filecmp
import json
import shlex
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._checkpoint.atomic import move
from diloco._checkpoint.export.extra_files import copy_extra_files, drop_unused, template_of
from diloco._checkpoint.export.folder import draft_in, fill, is_free, is_ours
from diloco._checkpoint.export.template import TEMPLATE
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.presence import read_record
from diloco._launcher.state.site_copy import learners_directory


def folders_in(out: Path) -> list[Path]:
    return [folder for folder in (out / "model", *out.glob("model-[0-9]*")) if is_ours(folder)]


def expect_extra_files(options: LaunchOptions, *, in_pod: bool) -> None:
    """Lets the syncer take extra files from learners elsewhere, until one that shares the directory makes a step."""
    directory = options.directory
    if options.learners and not (options.listen or in_pod):
        return
    draft = directory.received.with_suffix(".tmp")
    shutil.rmtree(draft, ignore_errors=True)
    with suppress(OSError, ValueError):
        if not directory.received.exists():
            draft.mkdir(parents=True)
            copy_extra_files(directory.learner_states, draft)
            move(draft, directory.received)
        drop_unused(directory.received)
    shutil.rmtree(draft, ignore_errors=True)


def write_folder(options: LaunchOptions) -> str:
    """Returns the launcher's last lines. Raises CommandError if the model has a folder, and that is not current."""
    learners, usual = RunDirectory(learners_directory(options.directory)), Path(options.out, "model")
    # The script may have saved something under the usual name.
    others = (usual.with_name(f"model-{number}") for number in count(2))
    folder = next(one for one in chain([usual], others) if is_ours(one) or is_free(one))
    state = f"{folder} keeps older weights" if is_ours(folder) else f"{folder} was not written"
    if template := template_of(learners.path):
        try:
            with draft_in(folder) as draft:
                how_to_load = fill(template, options.model, folder, draft)
        except (OSError, ValueError) as error:
            again = shlex.join(["diloco", "export", options.out, f"{folder}/"])
            again = f"`{again}`" if is_free(folder) else "The same command"  # An export refuses an edited folder.
            raise CommandError(f"{state}: {error}. {again} tries again", 1) from None
        state = f"{folder} has the new weights with an earlier configuration"
    if _is_arriving(options.directory, template):
        raise CommandError(f"{state}, because the model's files were still arriving. The next launch gets the rest", 1)
    if template:
        return "\n".join([*_remarks(options, template), how_to_load])
    if why := read_record(learners.fetched_file).get("form_error"):
        raise CommandError(f"{state}: {why}. The same command tries again while the syncer runs", 1)
    if is_ours(folder):
        text = f"{state}, because no learner has left the model's configuration. Remove it, and use {options.model}"
        raise CommandError(text, 1)
    call = f"safetensors.torch.load_model(model, {json.dumps(str(options.model), ensure_ascii=False)})"
    return f"Build the model as the script does, and load it with {call}."


def _is_arriving(directory: RunDirectory, template: Path | None) -> bool:
    with suppress(OSError):
        since = template.stat().st_mtime if template else 0.0
        return any(draft.stat().st_mtime > since for draft in directory.received.glob("part-form*"))
    return False


def _remarks(options: LaunchOptions, template: Path) -> Iterator[str]:
    own = options.directory.learner_states / TEMPLATE
    if options.learners and options.listen and not (own.exists() and filecmp.cmp(template, own)):
        yield "No learner in this --out has made a step, so the model's configuration is another learner's."
