"""Keys for a run of real processes.

    keys = Keys(tmp_path, "a", "b")
    syncer = SyncerProcess(keys=keys)
    LearnerProcess(syncer.endpoint, script="train.py", env=keys.environment("a"))

The syncer lets in these learners, and who asks it for its status.
"""

from __future__ import annotations

import os
from pathlib import Path

_MONITOR = "monitor"  # asks for the status


class Keys:
    """Makes keys for a syncer and these learners, as `diloco keygen` does, and an allow-list with all of them."""

    def __init__(self, folder: str | os.PathLike[str], *learners: str) -> None:
        from diloco._base.light import light

        self.folder = Path(folder)
        for name in ("syncer", _MONITOR, *learners):
            light.write_key_files(str(self.folder), name)
        self.allow_list = self.folder / "allowed"
        self.allow(_MONITOR, *learners)

    def allow(self, *learners: str) -> None:
        """Adds lines to the allow-list, which a running syncer notices."""
        with self.allow_list.open("a", encoding="utf-8") as file:
            file.writelines((self.folder / f"{name}.public").read_text(encoding="utf-8") for name in learners)

    def files(self, learner: str = _MONITOR) -> dict[str, str]:
        """Returns the key files as keyword arguments of a learner or of diloco.status()."""
        return {
            "key_file": str(self.folder / f"{learner}.secret"),
            "syncer_key_file": str(self.folder / "syncer.public"),
        }

    def environment(self, learner: str) -> dict[str, str]:
        return {f"DILOCO_{name.upper()}": value for name, value in self.files(learner).items()}

    def syncer_options(self) -> list[str]:
        return ["--key-file", str(self.folder / "syncer.secret"), "--allow-list", str(self.allow_list)]
