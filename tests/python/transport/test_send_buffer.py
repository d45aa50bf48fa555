"""A connection gets the larger of the send buffer that it may ask for and the one that the kernel would grow."""

import re
from pathlib import Path

import pytest


@pytest.mark.netns
@pytest.mark.parametrize("asks", [True, False])
def test_a_syncer_asks_for_a_send_buffer_only_if_that_gives_it_more(asks, host, syncer):
    granted, first = 2 * min(int(Path("/proc/sys/net/core/wmem_max").read_text()), 8 << 20), 16384
    site, grown = host("site"), granted // 2 if asks else granted * 2
    site.run("sysctl", f"net.ipv4.tcp_wmem=4096 {first} {grown}")
    syncer(place=site)
    sizes = re.findall(r",tb(\d+),", site.run("ss", "--listening", "--tcp", "--memory"))
    assert sizes == [str(granted if asks else first)]


@pytest.mark.netns
def test_only_a_connection_within_one_host_has_a_small_buffer(host, link, syncer, learner):
    site, far = host("site"), host("far")
    cable = link(site, far)
    running = syncer(place=site, bind=f"{cable.address(site)}:0", insecure=True)
    small = 2 * min(int(Path("/proc/sys/net/core/wmem_max").read_text()), 256 << 10)
    for name, place in (("site", site), ("far", far)):
        learner(running, name, place=place)
        running.wait_for("merge", lambda merge, name=name: name in merge["pulled"])
        listed = site.run("ss", "--tcp", "--memory", "state", "established", "dst", cable.address(place))
        assert {int(size) == small for size in re.findall(r",tb(\d+),", listed)} == {place is site}
