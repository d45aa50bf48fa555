"""What stands in for the parts of Python 3.11 that 3.10 lacks. ruff and mypy check the rest of the code for 3.10."""

import re
import sys
from pathlib import Path

import pytest
from launch import output_of

from diloco._base import old_python
from diloco._base.rank_reports import Event, RankReport
from diloco._C_light import Order
from diloco._launcher.core.events import Outcome

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("version", [(3, 10), sys.version_info])
def test_a_module_runs_without_the_working_directory_on_its_path(version, tmp_path, monkeypatch):
    for name in ("runpy", "types", "shown"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('of the working directory')")
    (tmp_path / "installed").mkdir()
    (tmp_path / "installed/shown.py").write_text("import sys; print(__name__, sys.argv[1:], '' in sys.path)")
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", version)
        command = old_python.module_command()
    said = output_of("env", f"PYTHONPATH={tmp_path}/installed", *command, "shown", "-m", "a b", cwd=tmp_path)
    assert ("-P" in command) == (version >= (3, 11)) and said.strip() == "__main__ ['-m', 'a b'] False"


def test_members_of_enumerations_are_their_text():
    assert f"{Outcome.FAILED} {Outcome.FAILED!s} {Order.SET} {Order.SET!s}" == "failed failed set set"
    assert RankReport.of_line(b"3 ended -9\n") == (Event.ENDED, 3, -9)  # Its value comes from enum.auto().


def test_no_file_uses_what_came_with_3_11():
    """ruff checks only the grammar, and mypy sees neither the tools and tests nor the words of a command."""
    later = re.compile(r'import tomllib|\.add_note\(|\benum\.StrEnum|"-P",\s*"-[mc]"')
    files = {file for folder in ("diloco", "tools", "tests", "examples") for file in (ROOT / folder).rglob("*.py")}
    assert {file for file in files - {Path(__file__)} if later.search(file.read_text())} == {Path(old_python.__file__)}
