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
