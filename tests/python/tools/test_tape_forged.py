"""Event logs that no syncer wrote are refused in words. Wire case 12."""

import pytest
from typer.testing import CliRunner

from diloco.cli import app

LINES = {
    "repeated_key": ('{"event":"merge","round":1,"round":2}', "line 1: not an event"),
    "deep_nesting": ("[" * 100_000, "line 1 is nested deeper than the limit of 64 levels"),
    "control_character": ('{"event":"a\x01"}', "line 1: not an event"),
    "nan": ('{"event":"merge","members":[{"weight":NaN}]}', "line 1: 'members' is not as a syncer writes it"),
    "huge_number": ('{"event":"merge","fragment":1e999}', "line 1: 'fragment' is not as a syncer writes it"),
    "half_a_version": ('{"event":"merge","version":[1]}', "line 1: 'version' is not as a syncer writes it"),
    "missing_field": ('{"event":"merge"}', "an event has no field"),
    "damage_behind_a_torn_line": ('{"eve{"event":"start","crc":"00000000"}', "line 1 was changed or damaged"),
}


@pytest.mark.parametrize("case", LINES)
def test_a_line_that_makes_no_sense_is_refused(tmp_path, case):
    line, words = LINES[case]
    log = tmp_path / "events.jsonl"
    log.write_text(line + '\n{"event":"stop"}\n')
    for command in (["audit", str(log), "--ledger-dir", str(tmp_path)], ["replay", str(log), "--explain", "1"]):
        done = CliRunner().invoke(app, command)
        assert done.exit_code == 1
        assert words in done.output
