"""Runs scripts that have a loop of their own, alone or at the sites of a run, and reads their facts."""

import json
import sys
from pathlib import Path

from launch import SUPPORT, output_of, run_diloco
from launched import logs, until

LOOPS = SUPPORT / "loops"


def edited(name, *changes):
    """Returns a script in which each first text of a pair has been replaced by the second."""
    source = (LOOPS / name).read_text()
    for old, new in changes:
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    return source


class Site:
    """A folder with a script. The sites of one test share their facts."""

    def __init__(self, program, folder: Path, source: str):
        self._program, self.folder, self.out = program, folder, folder / "run"
        folder.mkdir()
        (folder / "train.py").write_text(source)
        (folder / "common.py").write_text((LOOPS / "common.py").read_text())
        self._facts = folder.parent / "facts"

    def alone(self):
        self._facts = self.folder / "facts"
        output_of(sys.executable, "train.py", cwd=self.folder, env={"FACTS": str(self._facts)})
        return self

    def launch(self, options, **variables):
        words = ["launch", *options.split(), "--gpus", 0, "--out", "run", "train.py"]
        env = {name: str(value) for name, value in {"FACTS": self._facts, **variables}.items()}
        self.launcher = self._program(*words, module="diloco", cwd=self.folder, env=env)
        return self

    def end(self, status=0):
        assert self.launcher.wait(200) == status, self.launcher.tail() + logs(self.out)
        return "\n".join(self.launcher.stdout_lines + self.launcher.stderr_lines)

    def invite(self, other):
        until(lambda: "lets another site join" in self.launcher.tail(), self.launcher.tail)
        assert run_diloco("invite", self.out, other.folder.name, cwd=other.folder).returncode == 0

    def stop(self):
        assert run_diloco("stop", self.out).returncode == 0

    def facts(self, key):
        """Returns those that have the key, in the order of their times."""
        lines = [line for file in self._facts.glob("* *") for line in file.read_text().split("\n")[:-1]]
        return sorted((one for one in map(json.loads, lines) if key in one), key=lambda one: one["at"])

    def wait_for(self, key, count):
        until(lambda: len(self.facts(key)) >= count, lambda: self.launcher.tail() + logs(self.out))
