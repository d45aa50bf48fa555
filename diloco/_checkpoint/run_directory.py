"""The places in the --out of a launched run that both the launcher and its learners use."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from diloco._base import config
from diloco._base.launch import this_launch
from diloco._checkpoint.atomic import replace_text

RECEIVED = "received"  # While this folder exists, it has the extra files, and learners may send new ones into it.
_SNAPSHOT = re.compile(r"(\d+)-at-\d+-tokens")


class Origin(NamedTuple):
    """The snapshot that a run last went back to."""

    id: str
    folder: Path


@dataclass(frozen=True)
class RunDirectory:
    path: Path

    @property
    def snapshots(self) -> Path:
        return self.path / "snapshots"

    @property
    def learner_states(self) -> Path:
        return self.path / "state" / "learners"

    def description(self, learner: str) -> Path:
        """Returns the file with the settings and versions that a learner's script had at its last start."""
        return self.learner_states / f"{learner}.script.json"

    @property
    def received(self) -> Path:
        return self.learner_states / RECEIVED

    @property
    def origin_file(self) -> Path:
        return self.path / "state" / "went-back.json"

    @property
    def timeline_file(self) -> Path:
        """The file that names the history of the weights. It goes wherever the state goes."""
        return self.path / "state" / "timeline"

    @property
    def remembered_timeline(self) -> Path:
        return self.path / "keys" / "timeline"

    @property
    def inherited_file(self) -> Path:
        """The settings of a run that this site has taken over. A backup of the keys has them, except in a pod."""
        return (keys if (keys := self.path / "keys").is_dir() else self.path) / "inherited.json"

    @property
    def is_of_a_joined_site(self) -> bool:
        """Whether this directory, which a learner was given, belongs to a joined site."""
        return self == RunDirectory(self.path.parent).of_timeline(this_launch().run_id)

    @property
    def weights(self) -> Path:
        """The store with a joined site's copies of the global weights, in its directory of a timeline."""
        return self.path / "weights"

    @property
    def record_file(self) -> Path:
        """The file in which a joined site keeps the run's settings and counts, as the syncer last told them."""
        return self.path / "run.json"

    @property
    def fetched_file(self) -> Path:
        """The file in which a joined site notes when it last fetched the model."""
        return self.path / "fetched.json"

    @property
    def hosted(self) -> Path:
        """The shards that a joined site hosts."""
        return self.path / "hosted"

    @property
    def last_copy(self) -> RunDirectory:
        """Where a first site's learners keep the global weights when they close, if its `record_file` exists."""
        return RunDirectory(self.path / "state" / "last-copy")

    @property
    def ledgers(self) -> Path:
        return self.path / "ledgers"

    @property
    def learners(self) -> Path:
        """The folder with a directory for each learner, which belongs to the script."""
        return self.path / "learners"

    @property
    def trackers(self) -> Path:
        """The folder with what learners other than the owner have logged for W&B or TensorBoard."""
        return self.path / "trackers"

    @property
    def saved(self) -> Path:
        """The folder with a copy of what each learner's pod has saved below its working directory."""
        return self.path / "saved-by-pods"

    @property
    def script_results(self) -> Path:
        """The folder in which unchanged scripts take turns, and note what they have saved."""
        return self.path / ".scripts"

    @property
    def unfinished_script(self) -> Path:
        """The file that exists until the script of the site's owner has run to its end.

        It is empty, or names the plan that the script has stopped early.
        """
        return self.script_results / "unfinished"

    def mark_unfinished(self) -> None:
        with suppress(OSError):
            self.script_results.mkdir(exist_ok=True)
            self.unfinished_script.touch()

    def mark_finished(self) -> None:
        with suppress(OSError):
            self.unfinished_script.unlink()

    @property
    def owner_file(self) -> Path:
        """The file that names the learner which owns the script's state, once that role has moved."""
        return self.script_results / "owner"

    @property
    def returns_file(self) -> Path:
        """The file that gets a line whenever a run of unchanged scripts goes back, which outdates their records."""
        return self.script_results / "returns"

    def returns(self) -> str:
        return self.returns_file.read_text() if self.returns_file.exists() else ""

    @property
    def rescued(self) -> Path:
        """A link to weights that are newer than the state."""
        return self.path / "rescued"

    def moved(self, shard: int | str) -> Path:
        """Returns a link to the state of a shard that had to leave a full disk."""
        return self.path / f"moved-{shard}"

    @property
    def endings(self) -> Path:
        return self.path / "endings"

    @property
    def launch_file(self) -> Path:
        return self.path / "launch.json"

    @property
    def lock_file(self) -> Path:
        """The launcher's lock. Its time is the start of the last launch, by the clock of the file system."""
        return self.path / ".lock"

    @property
    def result_file(self) -> Path:
        return self.path / "result.json"

    @property
    def dashboard(self) -> Path:
        """The folder of history.json and report.html while a launch runs, since a script may write to both names."""
        return self.path / ".page"

    def of_dashboard(self, name: str) -> Path:
        """Returns where one of these two files is at present."""
        return (self.dashboard if (self.dashboard / name).exists() else self.path) / name

    @property
    def command_file(self) -> Path:
        """The record of the script and the arguments of the last launch."""
        return self.path / ".command"

    @property
    def interim_file(self) -> Path:
        """The record of a model that a stopped launch has written, and that its continuation may replace."""
        return self.path / ".interim"

    @property
    def stop_file(self) -> Path:
        return self.path / ".stop"

    @property
    def sigterm_file(self) -> Path:
        """The sign that the site's launcher has got SIGTERM, after which a kill may come soon."""
        return self.path / ".sigterm"

    @property
    def of_site(self) -> RunDirectory:
        """The --out to which this directory, which a learner was given, belongs."""
        return RunDirectory(self.path.parent) if self.is_of_a_joined_site else self

    def launch_id(self) -> int:
        """Returns a number that differs between the launches of a learner's site, or 0 without a launcher."""
        file = self.of_site.lock_file
        return file.stat().st_mtime_ns if file.exists() else 0

    def stop_asked(self) -> bool:
        return os.path.exists(self.stop_file)

    def of_timeline(self, timeline: str) -> RunDirectory:
        """Returns where the learners of a joined site keep their state.

        None of it survives when the run goes back, but it stays when the run is taken over.
        """
        return RunDirectory(self.path / f"timeline-{re.sub('[.].*|[^0-9a-z]', '', timeline)}")

    def timelines(self) -> list[RunDirectory]:
        return [RunDirectory(folder) for folder in self.path.glob("timeline-*")]

    def taken(self) -> list[Path]:
        """Returns the snapshots that the launcher took, the oldest first."""
        return [folder for _, folder in self._numbered("snapshots/*")]

    def abandoned(self) -> list[Path]:
        return [folder for _, folder in self._numbered("abandoned-*/snapshots/*")]

    def next_snapshot(self, tokens: int) -> Path:
        used = self._numbered("snapshots/*") + self._numbered("abandoned-*/snapshots/*")
        return self.snapshots / f"{max((number for number, _ in used), default=0) + 1:04}-at-{tokens}-tokens"

    def origin(self) -> Origin | None:
        """Returns the snapshot that the run last went back to. Raises ValueError if the record is damaged."""
        if not self.origin_file.exists():
            return None
        try:
            record = json.loads(config.document(self.origin_file, "file"))
            return Origin(record["id"], (self.path / record["snapshot"]).resolve())
        except (ValueError, KeyError, TypeError):
            raise ValueError(
                f"{self.origin_file} is damaged: expected the id and the path of a snapshot. Remove it, and leave out "
                "--from-snapshot unless the run should go back again"
            ) from None

    def record_origin(self, origin: Origin) -> None:
        """Stores the origin. A path inside the directory is stored as a relative one, so that it can be moved."""
        root = self.path.resolve()
        folder = origin.folder.relative_to(root) if origin.folder.is_relative_to(root) else origin.folder
        replace_text(self.origin_file, json.dumps({"id": origin.id, "snapshot": str(folder)}) + "\n")

    def _numbered(self, pattern: str) -> list[tuple[int, Path]]:
        return sorted((int(name[1]), one) for one in self.path.glob(pattern) if (name := _SNAPSHOT.fullmatch(one.name)))


def of_this_learner() -> RunDirectory | None:
    """Returns the run's directory, if `diloco launch` has started this process with access to it."""
    given = this_launch().run_dir
    return RunDirectory(Path(given)) if given else None
