"""Gives the commands of a page of the manual in their order."""

import re
import shlex
import sys
from contextlib import ExitStack
from pathlib import Path

from launch import forks
from launched import logs, until

from diloco._lab.testing import Process

DOCS = Path(__file__).parents[3] / "docs"
TUTORIAL = DOCS / "tutorial.md"
_PROGRAMS = {"diloco": [sys.executable, "-m", "diloco"], "python": [sys.executable]}


def blocks(page, language, section=None):
    text = page.read_text()
    if section:
        text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


class Walk(ExitStack):
    """At its end, every command of the page or of its section must have been taken."""

    def __init__(self, page, home, section=None, only="", **options):
        super().__init__()
        self._home, self._options, self._processes = home, options, []
        lines = "".join(block for block in blocks(page, "sh", section) if "apt-get" not in block).splitlines()
        self._commands = [line for line in lines if only in line]

    def take(self, beginning):
        command = self._commands.pop(0)
        assert command.startswith(beginning), command
        return command

    def start(self, command, **options):
        program, *words = shlex.split(command, comments=True)
        options = self._options | options | {"cwd": self._home, "forks": forks() if program in _PROGRAMS else None}
        self._processes.append(Process([*_PROGRAMS.get(program, [program]), *words], name=command, **options))
        return self.enter_context(self._processes[-1])

    def run(self, command, **options):
        return self.ends(self.start(command, **options))

    def ends(self, process, status=0):
        assert process.wait(500) == status, self._everything()
        return "\n".join([*process.stdout_lines, *process.stderr_lines])

    def until(self, holds):
        return until(holds, self._everything, timeout_s=300)

    def said(self):
        of_jobs = [log.read_text() for log in self._home.glob("*/logs/launch.log")]
        return "\n".join([*(line for one in self._processes for line in one.stdout_lines + one.stderr_lines), *of_jobs])

    def _everything(self):
        return "\n".join([self.said(), *(logs(folder.parent) for folder in self._home.glob("*/logs"))])

    def __exit__(self, kind, *rest):
        super().__exit__(kind, *rest)
        assert kind or not self._commands
