"""Nobody gets into a launch: its ports, its keys, and what happens to keys that others could read."""

import ipaddress
import re
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from launch import run_diloco
from launched import SMALL, training

from diloco._launcher.node.processes import parents
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites import admission
from diloco._launcher.sites.keys import read_pair
from diloco._launcher.sites.provision import provide_keys

ISLAND = """
import time, torch, diloco
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1)))
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, tokens=lambda: 1)
while True:
    model(torch.randn(4, 4)).square().mean().backward()
    optimizer.step(), optimizer.zero_grad(), time.sleep(0.02)
"""


def listening(pid):
    """Returns the address of each TCP port that the process or a descendant has open."""
    family, parent_of, sockets, found = [pid], parents(), set(), []
    for one in family:
        family += [child for child, parent in parent_of.items() if parent == one]
        for link in Path(f"/proc/{one}/fd").iterdir():
            with suppress(FileNotFoundError):
                sockets.add(str(link.readlink()))
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in sockets:
                words = re.findall(b"(?s)....", bytes.fromhex(row[1].partition(":")[0]))
                address = ipaddress.ip_address(b"".join(word[::-1] for word in words))
                found.append(getattr(address, "ipv4_mapped", None) or address)
    return found


@pytest.mark.netns
@pytest.mark.timeout(300)
def test_a_launch_on_one_host_listens_only_on_loopback_and_wants_keys(program, host, link, tmp_path):
    here, out = host("here", hostname="here", hosts_file=tmp_path / "hosts"), tmp_path / "run"
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{link(here, host('other')).address(here)} here\n")
    (tmp_path / "train.py").write_text(ISLAND)
    words = "launch", "--learners", 1, "--ranks", 2, *SMALL, "--out", out, tmp_path / "train.py"
    launcher = program(*words, module="diloco", place=here, forks=None)
    training(out, "learner-0")
    found = listening(launcher.pid)  # the syncer, its page, the store, and Gloo in each rank
    assert len(found) >= 5 and all(address.is_loopback for address in found), found

    address = (out / "address").read_text().strip()
    for command in (["export", address, tmp_path / "copy"], ["ctl", "--syncer", address, "drain", "learner-0"]):
        done = run_diloco(*command, place=here)
        assert done.returncode == 1 and "[key-not-admitted]" in done.stderr, done.stderr
    assert run_diloco("status", out, place=here).returncode == 0

    launcher.send_signal(signal.SIGTERM)
    shutil.rmtree(out, ignore_errors=True)  # as when a scheduler clears a cancelled job's folder
    assert launcher.wait(100) in (1, 143) and "[waiting-for-syncer]" not in launcher.tail(100), launcher.tail(100)


MEETS = """
import os, sys, time, torch
from diloco._launcher.node.nodes import Nodes
with Nodes(["a", "b"], 29500, int(sys.argv[1])).meeting() as options:
    first = next(one for one in options if "master-addr" in one).partition("=")[2]
    torch.distributed.TCPStore(first, 29500, 2, sys.argv[1] == "0", multi_tenant=True)
    print("met", flush=True), time.sleep(100)
"""


@pytest.mark.netns
def test_the_store_of_an_island_listens_only_where_its_peers_dial(program, host, link, tmp_path):
    a, b = (host(name, hostname=name, hosts_file=tmp_path / name) for name in "ab")
    between, _ = link(a, b), link(a, host("stranger"))
    (tmp_path / "a").write_text(f"127.0.1.1 a\n{between.address(b)} b\n")  # as Debian has it
    (tmp_path / "b").write_text(f"127.0.1.1 b\n{between.address(a)} a\n")
    first, second = (program(rank, code=MEETS, place=place) for rank, place in enumerate((a, b)))
    for node in (first, second):
        node.wait_line("met", stream="stdout")
    assert list(map(str, listening(first.pid))) == [between.address(a)]


@pytest.mark.parametrize("has_invited", [False, True])
def test_keys_that_others_could_read_admit_nobody(has_invited, tmp_path):
    def public_keys():
        return {name: read_pair(keys / f"{name}.secret")[0] for name in ("syncer", "learner", "operator")}

    options, said = LaunchOptions([], str(tmp_path), 1, 1, 1, 0, None, 60), []
    provide_keys(options, said.append)
    keys = options.keys
    if has_invited:
        admission.record_address(keys, "127.0.0.1:9")
        admission.invite(keys, "lyon", None, tmp_path / "lyon.invite")
    before = public_keys()
    (keys / "operator.secret").chmod(0o644)
    provide_keys(options, said.append)
    after, allowed = public_keys(), (keys / "allowed").read_text()
    assert all(before[name] not in allowed and after[name] in allowed for name in ("learner", "operator"))
    assert (after["syncer"] == before["syncer"]) == has_invited == ("[secret-exposed]" in said[0])
    assert admission.invited_sites(keys) == ["lyon"] * has_invited
    provide_keys(options, said.append)
    assert public_keys() == after and len(said) == 1
