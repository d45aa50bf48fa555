"""Notices that several learners save their checkpoints into one directory."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from diloco._base import config
from diloco._base.errors import log_warning, name_list
from diloco.learner import Learner

_MARK = ".diloco-learner-"


def warn_if_shared(learner: Learner, directory: str | os.PathLike[str] | None, argument: str) -> None:
    """Warns if another learner saves into this directory.

    Each learner leaves an empty file there, since only that tells whether two hosts see the same directory.

    The directory is not replaced, because the script and its user look for the checkpoints where they put them.
    """
    if learner.rank or directory is None or "://" in str(directory):
        return
    folder, own = Path(directory).resolve(), config.variable("DILOCO_LEARNER_DIR")
    if own and folder.is_relative_to(Path(own).resolve()):
        return
    with suppress(OSError):  # The Trainer reports a directory that it cannot write to.
        folder.mkdir(parents=True, exist_ok=True)
        (folder / (_MARK + quote(learner.learner_id, safe=""))).touch()
        users = {unquote(mark.name.removeprefix(_MARK)) for mark in folder.glob(f"{_MARK}*")}
        if others := sorted(users - {learner.learner_id}):
            remedy = "os.environ['DILOCO_LEARNER_DIR'], which is {learner_dir} in the script's arguments"
            log_warning(
                "checkpoints-shared",
                "[%s] %s is also where %s saves, so the learners overwrite each other's checkpoints and cannot resume "
                "from them. Set %s to %s",
                learner.learner_id,
                folder,
                name_list(others),
                argument,
                remedy if own else "a directory of each learner's own",
            )
