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


def shut_out_earlier_learners(directory: Path, snapshot: str) -> None:
    """Gives the learners a new key, once for each return to a snapshot. A pod that outlives the abandoned run would
    otherwise reach the new syncer at the same address, and bring its newer weights back."""
    record, allowed = directory / "went-back-to", directory / "allowed"
    if record.exists() and record.read_text() == snapshot:
        return
    others = [line for line in allowed.read_text().splitlines() if not line.endswith(f" {learner_name('*')}")]
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        public = light.write_key_files(scratch, "learner")
        for file in Path(scratch).iterdir():
            file.replace(directory / file.name)
    allowed.write_text("\n".join([f"{public} {learner_name('*')}", *others, ""]))
    record.write_text(snapshot)
