"""What a launcher reads of a state directory without starting a syncer."""

from pathlib import Path

import pytest
from light import FIRST, end_light, start_light

import diloco
from diloco._base.light import light


def test_it_follows_a_run_that_is_being_written_and_changes_its_shards(syncer, process, tmp_path):
    state, before = tmp_path / "state", dict.fromkeys(range(4), 0)
    assert light.stored_state(state) == light.stored_state(tmp_path) == ({}, 0, {})
    for count in (2, 1):
        settings = {"state_dir": state, "durability": "merge", "keep_versions": 1, "sync_every": 4}
        shards = [syncer(shard=f"{index}/{count}", **settings) for index in range(count)]
        address = ",".join(shard.endpoint for shard in shards)
        diloco.ctl(address, outer_lr=0.25 * count)
        fleets = start_light(process, address)
        for shard in shards:
            shard.wait_merges(FIRST, 8)
        enough = max(before.values()) + 30
        while min(before.values()) < enough:
            steps, _, _ = light.stored_state(state)
            assert all(steps[index] >= before[index] for index in range(4))
            before = steps
        end_light(fleets)
        for shard in shards:
            shard.stop()
        steps, tokens, ordered = light.stored_state(str(state))
        merges = [event for shard in shards for event in shard.events if event["event"] == "merge"]
        assert steps == {event["fragment"]: event["version"][1] for event in merges}
        assert ordered == {"outer_lr": str(0.25 * count)}
    assert tokens == sum(syncer(**settings).status()["trained"].values()) > 0


@pytest.mark.parametrize("files", ["manifest*", "fragment-0001*"])
def test_damage_is_not_taken_for_an_empty_directory(files, syncer, process, tmp_path):
    running = syncer(state_dir=tmp_path)
    start_light(process, running.endpoint)
    running.wait_merges(FIRST, 4)
    running.stop()
    for file in tmp_path.glob(files):
        file.write_text("{}")
    with pytest.raises(OSError, match=files.rstrip("*")):
        light.stored_state(tmp_path)
    with pytest.raises(OSError, match="Not a directory"):
        light.stored_state(tmp_path / "lock")


def test_the_tokens_of_a_stored_sample_leave_out_what_was_written_off():
    assert light.stored_state(Path(__file__).parents[2] / "released/written-off-1") == ({0: 2}, 80, {})
