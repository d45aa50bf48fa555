"""Keeps several learners from saving their checkpoints into one directory."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote

from diloco._base.errors import name_list
from diloco._base.launch import this_launch
from diloco._loop.handle import LearnerHandle

_MARK = ".diloco-learner-"


def claim_folder(learner: LearnerHandle, folder: str, argument: str | None) -> str:
    """Returns where the learner saves. All ranks call it together.

    If another learner saves into a folder that the framework has chosen, this one gets a folder inside it. One that the
    script has named by an `argument` raises ValueError, because the script and its user look for the checkpoints there.
    """
    own = this_launch().learner_dir
    if "://" in folder or (own and Path(folder).resolve().is_relative_to(Path(own).resolve())):
        return folder
    if not (others := learner.ranks.of_leader(lambda: _other_users(Path(folder), learner.learner_id))):
        return folder
    if argument is None:
        return str(Path(folder, quote(learner.learner_id, safe="")))
    remedy = "os.environ['DILOCO_LEARNER_DIR'], which is {learner_dir} in the script's arguments"
    raise ValueError(
        f"expected a folder for the checkpoints of '{learner.learner_id}' alone, and {name_list(others)} would "
        f"overwrite them in {folder}. Set {argument} to {remedy if own else 'a folder for each learner'}. If no other "
        f"learner saves there any more, remove the files {_MARK}* from it"
    )


def _other_users(folder: Path, learner: str) -> list[str]:
    """Leaves an empty file in a folder that is free, since only that tells whether two hosts see the same one."""
    with suppress(OSError):  # The Trainer reports a folder that it cannot write to.
        folder.mkdir(parents=True, exist_ok=True)
        (mark := folder / (_MARK + quote(learner, safe=""))).touch()
        if others := sorted(unquote(one.name.removeprefix(_MARK)) for one in folder.glob(f"{_MARK}*") if one != mark):
            mark.unlink()
        return others
    return []
