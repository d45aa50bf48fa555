"""The guide, the pods, the launcher and the benchmark agree on what a run needs."""

import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from diloco._base import footprint
from diloco._base.display.command import CommandError
from diloco._base.footprint import Footprint
from diloco._base.light import light
from diloco._checkpoint.copies import ranked_copies
from diloco._lab.bench.footprint import measure
from diloco._launcher.clusters.pods import checked_requests, requests_of
from diloco._launcher.core import retention
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state import room
from diloco._launcher.state.site_copy import store_of
from diloco.cli.export import run_export

ROOT = Path(__file__).parents[3]
FIRST, JOINED = Footprint(8 * 10**9, 2), Footprint(8 * 10**9, 2, is_joined=True)
STATUS = View(size=4 * FIRST.parameters)


def options_for(out, **more):
    return LaunchOptions([], str(out), 2, 4, 1, None, 0, 1.0, **more)


def test_the_sizing_guide_has_the_figures():
    table = (ROOT / "docs/guides/sizing.md").read_text().split("## Memory and disk")[1].split("##")[0]
    assert [int(size) * 10**9 for size in re.findall(r"(\d+) GB \|", table)] == [
        *(FIRST.learner_memory, FIRST.syncer_memory, FIRST.disk, JOINED.disk),
        *(FIRST.finished_disk, JOINED.finished_disk, FIRST.snapshot, FIRST.snapshots()),
    ]
    assert FIRST.snapshots() <= 600e9 and footprint.MOST_SNAPSHOTS == retention.MOST_KEPT


def test_pods_request_what_a_model_of_that_size_needs(tmp_path):
    def requested(*pairs):
        found = requests_of(options_for(tmp_path, requests=checked_requests(list(pairs))))
        return [found[name] for name in ("learner_memory", "syncer_memory", "storage")]

    assert requested() == ["32Gi", "8Gi", "100Gi"]
    assert requested("parameters=8e9") == ["137Gi", "239Gi", "1062Gi"]
    assert requested("parameters=8000000000", "storage=2Ti") == ["137Gi", "239Gi", "2Ti"]
    for wrong in ("8B", "nan", "0", "1e999", ""):
        with pytest.raises(CommandError, match="as in parameters=8e9"):
            requested(f"parameters={wrong}")


def test_a_launch_says_what_does_not_fit(tmp_path, monkeypatch):
    def said(memory, free, on_cluster=False, **more):
        monkeypatch.setattr(room, "light", SimpleNamespace(memory_limit_bytes=lambda: memory))
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
        return "".join(room.shortages(options_for(tmp_path, **more), STATUS, on_cluster=on_cluster))

    assert "the syncer and 2 learners will need up to 439.6 GiB of memory" in said(300e9, 1e12)
    assert said(300e9, 1e12, on_cluster=True) == said(300e9, 1e12, join="there:1") == ""
    assert re.search(r"424.7 GiB without snapshots.*\[does-not-fit\]", said(1e12, FIRST.disk - 100))
    (tmp_path / "model.safetensors").write_bytes(bytes(100))
    assert said(1e12, FIRST.disk - 100) == ""


@pytest.mark.parametrize("fit", range(2, 8))
def test_large_snapshots_stay_within_their_room_and_still_reach_back(fit):
    hours, reach = [], []
    for now in range(200):
        hours = [hours[at] for at in sorted(retention.kept([3600 * one for one in hours], None, fit - 1))] + [now]
        assert len(hours) <= fit and (now == 0 or hours[-2] == now - 1)
        reach.append(now - hours[0])
    assert max(reach) < 30 and min(reach[30:]) == {2: 1, 3: 2, 4: 10, 5: 18}.get(fit, 21)


@pytest.mark.parametrize("sample", ["7e497f7/a", "d5b3c54/run"])
def test_a_finished_run_keeps_its_newest_weights_only(sample, tmp_path):
    options = options_for(shutil.copytree(ROOT / "tests/released" / sample, tmp_path / "run"))
    files, stored = set(options.state.rglob("fragment-*")), light.stored_state(str(options.state))
    assert run_export(str(options.state), tmp_path / "before") == 0
    room.drop_older_weights(replace(options, settings={"keep_versions": "2"}), STATUS)
    assert set(options.state.rglob("fragment-*")) == files
    room.drop_older_weights(options, STATUS)
    assert len(list(options.state.rglob("fragment-*"))) == len(stored[0]) < len(files)
    assert light.stored_state(str(options.state)) == stored and run_export(str(options.state), tmp_path / "after") == 0
    assert (tmp_path / "after").read_bytes() == (tmp_path / "before").read_bytes()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_finished_site_keeps_one_copy_if_that_is_intact(is_damaged, tmp_path):
    options = options_for(shutil.copytree(ROOT / "tests/released/site-copy-1", tmp_path / "site"), join="there:1")
    best, older = ranked_copies(store := store_of(options.directory))
    if is_damaged:
        best.objects("weights")[0].file.write_bytes(b"other")
    room.drop_older_weights(options, STATUS)
    kept = [copy.metadata["as_of"] for copy in ranked_copies(store)]
    assert sorted(kept) == sorted(copy.metadata["as_of"] for copy in [best, older][: 1 + is_damaged])


@pytest.mark.timeout(900)
def test_the_benchmark_keeps_the_bounds_on_bytes():
    rows = [row for row in measure(32, print) if row.unit != "%"]
    assert len(rows) == 5 and [row for row in rows if not row.reached] == []
