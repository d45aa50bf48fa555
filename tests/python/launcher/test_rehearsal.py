"""The dress rehearsal of support/rehearsal.py. `pytest -s` shows it as it goes.

By itself it stands for one billion parameters. `make studies` runs it for eight, which takes hours.
"""

import os
import pickle

import pytest
from rehearsal import EVENTS, bad_starts, dropped_work, rehearse
from sites_rules import violations

BILLIONS = float(os.environ.get("REHEARSAL_BILLIONS", 1))
STEPS_S = [float(word) for word in os.environ.get("REHEARSAL_STEPS_S", "2").split()]


@pytest.mark.netns
@pytest.mark.frameworks
@pytest.mark.timeout(24 * 3600)
@pytest.mark.parametrize("step_s", STEPS_S)
def test_a_rehearsal_keeps_the_rules_and_draws_no_false_warning(step_s, tmp_path, record_property):
    seen, times, false_warnings = rehearse(tmp_path, BILLIONS, step_s)
    (tmp_path / "evidence.pickle").write_bytes(pickle.dumps(seen))
    for event, seconds in times.items():
        record_property(f"{event}_s", round(seconds))
    if found := [*violations(seen), *bad_starts(seen), *dropped_work(seen), *false_warnings]:
        pytest.fail("\n".join(found), pytrace=False)
    assert len(times) == len(EVENTS)
