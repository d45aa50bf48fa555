"""Where the launcher places shards, how it judges links, and what it accepts from the other sites."""

from pathlib import Path

from diloco._C_light import Assignment, SettingValue, ShardConfig, ShardPlacement
from diloco._launcher.clusters import local
from diloco._launcher.core.events import Observation, Role
from diloco._launcher.core.view import View
from diloco._launcher.hosting.host_shell import HostShell
from diloco._launcher.hosting.moving import marked
from diloco._launcher.hosting.spread import FIRST, Candidate, Links, spread
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites.client import SyncerClient


def placed(shards, first=(1, 1, 99), **sites):
    candidates = {FIRST: Candidate(*first)} | {site: Candidate(*facts) for site, facts in sites.items()}
    learners = sum(one.learners for one in candidates.values())
    best = spread(candidates, dict.fromkeys(sites, 0) | {FIRST: shards}, learners)
    assert spread(candidates, best, learners) == best
    return [best[site] for site in candidates]


def test_equal_sites_get_equal_shares():
    assert placed(8, **{f"s{index}": (1, 1, 7) for index in range(7)}) == [1] * 8
    assert placed(64, **{f"s{index}": (1, 1, 63) for index in range(63)}) == [1] * 64
    assert placed(8, lyon=(1, 1, 7)) == [4, 4]


def test_a_slow_link_gets_no_shard_a_fast_one_more_and_no_site_more_than_it_offers():
    assert placed(4, lyon=(1, 1, 3), oslo=(1, 4, 3), rome=(1, 1, 3))[2] == 0
    assert placed(8, (1, 0.25, 8), lyon=(1, 0.25, 7), oslo=(1, 1, 7), rome=(1, 1, 7)) == [4, 4, 0, 0]
    assert placed(8, lyon=(1, 1, 1), oslo=(1, 1, 7)) == [4, 1, 3]


def test_shards_stay_with_the_site_that_has_most_learners_and_shard_0_never_moves():
    assert placed(4, (8, 1, 4), lyon=(1, 1, 3)) == [4, 0]
    assert placed(4, (1, 1, 4), lyon=(8, 1, 3)) == [1, 3]


def judged(links, oslo_s, syncs, crowding=1.0, now=0.0):
    for sync in syncs:
        links.measure({"lyon": 1.0, "rome": 1.1, "oslo": oslo_s}, sync, crowding, now)
    return links.slowness("oslo")


def test_a_link_counts_as_slow_only_if_that_lasts_and_a_crowded_first_site_does_not_explain_it():
    assert judged(Links(), 1.9, range(40)) == judged(Links(), 5, range(4)) == 1
    assert judged(Links(), 100, range(10), crowding=7) == 8
    assert judged(links := Links(), 5, range(20), crowding=7) == judged(links, 5, range(20, 30)) == 1
    assert judged(links, 5, range(30, 50)) == 4
    assert judged(links, 1, range(50, 90), now=600) == 4 and judged(links, 1, range(90, 99), now=3600) == 1


def test_the_first_sites_link_is_as_fast_as_the_fastest():
    assert judged(links := Links(), 0.2, range(10)) == links.slowness(FIRST) == 0.25


def test_a_host_takes_only_settings_of_the_run_from_the_first_site(nobody, tmp_path):
    options = LaunchOptions([], str(tmp_path), 1, 1, 1, 0, None, 60, join=nobody, site="lyon", hosts_at=["a:1"])
    shell = HostShell(options, local.placement(options), SyncerClient(nobody, None))
    config = ShardConfig((SettingValue("sync_every", "8"), SettingValue("capture", "/etc")))
    shell.add_to(Observation(answer=View(placement=ShardPlacement(config=config))))
    child = shell.child(Role(parked=True, assignment=Assignment("lyon", 1, "c423db3d")))
    shell.prepare(child.name)
    shell.close()
    assert "--sync-every 8" in " ".join(child.command) and "--capture" not in child.command


def test_the_stored_sample_of_a_mark_names_its_host():
    assert marked(Path(__file__).parents[2] / "released" / "hosted-1") == Assignment("lyon", 1, "c423db3d")
