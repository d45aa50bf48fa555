"""The machine changes under a run: its clock is set, or the syncer's name gets another address."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from light import FIRST, end_light, events_of, start_light

HOUR = 3600


class WallClock:
    """The wall clock of processes that are started with `env`, by libfaketime."""

    def __init__(self, file: Path, hours: int) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            assert os.environ.get("CI") != "true", "libfaketime is missing; `make setup` installs it"
            pytest.skip("libfaketime is not installed")
        self.file = file
        self.env = {"LD_PRELOAD": str(library), "FAKETIME_TIMESTAMP_FILE": str(file)}
        self.env |= {"FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        self.shift(hours)

    def shift(self, hours: int) -> None:
        draft = self.file.with_suffix(".next")
        draft.write_text(f"{hours * HOUR:+}\n")
        draft.replace(self.file)


def test_wall_clocks_that_are_wrong_and_jump_change_nothing(run, process, tmp_path):
    """F094."""
    of_syncer, of_learners = WallClock(tmp_path / "syncer", 0), WallClock(tmp_path / "learners", 2)
    syncer = run.syncer(env=of_syncer.env, heartbeat_timeout_s=60)
    fleets = start_light(process, syncer.endpoint, 2, env=of_learners.env, ledger_dir=run.ledgers)
    for here, there in ((0, 2), (0, 1), (3, 1), (-1, 4), (-1, -2)):
        of_syncer.shift(here)
        of_learners.shift(there)
        syncer.wait_merges(FIRST, 8)
        assert round((syncer.status()["time"] - time.time()) / HOUR) == here
    assert not events_of(syncer, "leave")
    times = [event["t"] for event in syncer.events]
    assert times == sorted(times) and times[-1] < HOUR
    end_light(fleets)
    last_adoption = fleets[0].wait_for("done")["learners"][0]["adopted"][-1][-1]
    assert round((last_adoption - time.time()) / HOUR) == -2
    run.end(syncer)


@pytest.mark.netns
def test_a_name_is_resolved_again_when_the_syncer_has_moved(run, process, host, tmp_path):
    """F065."""
    names = tmp_path / "hosts"
    names.write_text("127.0.0.2 moving\n")
    here = host("here", hosts_file=names)
    old = run.syncer(bind="127.0.0.2:0", place=here)
    start_light(process, f"moving:{old.port}", place=here)
    incarnation = old.wait_for("join")["incarnation"]
    old.kill()
    names.write_text("127.0.0.3 moving\n")
    new = run.syncer(bind=f"127.0.0.3:{old.port}", place=here)
    assert new.wait_for("join")["incarnation"] == incarnation
