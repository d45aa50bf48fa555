"""The keys of a run on a cluster: the syncer's, one pair for all learners, and the launcher's own."""

from __future__ import annotations

import tempfile
from pathlib import Path

from diloco._light import light
from diloco._tools.launch.options import learner_name

SYNCER_FILES = ("syncer.secret", "syncer.public", "operator.secret", "allowed")
LEARNER_FILES = ("learner.secret", "syncer.public")


def make_keys(directory: Path) -> None:
    """The directory appears whole or not at all, and a run that continues keeps the keys it has."""
    if directory.exists():
        return
    with tempfile.TemporaryDirectory(dir=directory.parent) as scratch:
        draft = Path(scratch, "keys")
        draft.mkdir(mode=0o700)
        public = {name: light.write_key_files(str(draft), name) for name in ("syncer", "learner", "operator")}
        (draft / "allowed").touch(mode=0o600)
        (draft / "allowed").write_text(f"{public['learner']} {learner_name('*')}\n{public['operator']} @operator\n")
        draft.rename(directory)
