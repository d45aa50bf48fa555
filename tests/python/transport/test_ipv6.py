"""IPv6 wherever an address is accepted. Addresses other than loopback exist only in network namespaces of the test."""

import re
import socket

import pytest
import torch
from light import FIRST, end_light, start_light
from safetensors.torch import load_file
from tap import Tap
from toys import QUICK, small_model
from typer.testing import CliRunner
from zmtp import GREETING

import diloco
from diloco._base.light import light
from diloco._lab.testing import Keys
from diloco._model.native import _C
from diloco._tools.doctor import LearnerSide, SyncerSide, check_learner, check_syncer
from diloco.cli import app

OWN = "fd00:d1::1"


@pytest.fixture
def loopback():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no ::1")


@pytest.fixture
def here(host, tmp_path):
    """A host with one more IPv6 address, and names for its addresses."""
    names = tmp_path / "hosts"
    names.write_text(f"127.0.0.1 localhost\n::1 six\n{OWN} own\n{OWN} both\n127.0.0.2 both\n")
    made = host("here", hosts_file=names)
    made.run("ip", "address", "add", f"{OWN}/128", "dev", "lo")
    return made


def checks_of(report):
    return {check.name: check for check in report.checks}


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("[::1]:29400", "[::1]:29400"),
        ("tcp://[0:0:0:0:0:0:0:1]:1", "[::1]:1"),
        ("[FD00:0::0A]:1", "[fd00::a]:1"),
        ("[::]:0", "[::]:0"),
        ("[fe80::1%eth0]:1", "[fe80::1%eth0]:1"),
        ("[::ffff:10.0.0.1]:1", "10.0.0.1:1"),
    ],
)
def test_an_address_has_one_form(text, canonical):
    assert _C.parse_endpoint(text) == f"tcp://{canonical}"


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("::1:29400", "goes in brackets"),
        ("[::1]", "the port is missing"),
        ("[::1]29400", "the port is missing"),
        ("[::1]:", "the port must be a number"),
        ("[::1:29400", "the closing bracket is missing"),
        ("[]:1", "brackets are for an IPv6 address"),
        ("[localhost]:1", "brackets are for an IPv6 address"),
        ("[::1\0]:1", "brackets are for an IPv6 address"),
        ("[fe80::1]:1", "needs the name of an interface"),
        ("[fe80::1%a;b]:1", "needs the name of an interface"),
        ("[::1%lo]:1", "only a link-local"),
        ("[::]:1", "an address to bind"),
        ("[::1]:1,[0::1]:1", "names tcp://[::1]:1 twice"),
    ],
)
def test_a_wrong_address_is_refused_with_the_reason(text, why):
    with pytest.raises(ValueError, match=re.escape(why)):
        light.parse_endpoints(text)


@pytest.mark.parametrize("address", ["::", OWN, "::ffff:0.0.0.0"])
def test_off_loopback_keys_are_needed(address):
    with pytest.raises(ValueError, match="can be reached from other machines"):
        diloco.Syncer(f"[{address}]:0", preset="none")


@pytest.mark.usefixtures("loopback")
def test_a_list_of_shards_of_both_kinds_serves_learners_and_commands(tmp_path):
    settings = {"sync_every": 4, "num_fragments": 2, "overlap_steps": 1, "shutdown_s": 0.5}
    with (
        diloco.Syncer("[::1]:0", shard="0/2", endpoint_file=tmp_path / "endpoint", **settings) as six,
        diloco.Syncer("[::ffff:127.0.0.1]:0", shard="1/2", **settings) as four,
    ):
        assert re.fullmatch(r"\[::1\]:\d+", six.endpoint) and four.endpoint.startswith("127.0.0.1:")
        told = (tmp_path / "endpoint").read_text().strip()
        assert told.removeprefix("tcp://") == six.endpoint
        both, model = f"{told},{four.endpoint}", small_model()
        with diloco.Learner(model, both, learner_id="a"):
            assert [shard["address"] for shard in diloco.status(both)["shards"]] == [six.endpoint, four.endpoint]
            assert "outer_lr = 0.5" in diloco.ctl(both, outer_lr=0.5)
            done = CliRunner().invoke(app, ["export", both, str(tmp_path / "model.safetensors")])
            assert done.exit_code == 0, done.output
            torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(model.named_parameters()))
            report = check_learner(LearnerSide(both))
            assert report.first_wrong is None, list(report.lines())
            assert any("from here by ::1 (lo)" in line for line in report.lines())


@pytest.mark.usefixtures("loopback")
def test_keys_work_and_wrong_ones_are_explained(run, tmp_path):
    (tmp_path / "other").mkdir()
    keys, other = Keys(tmp_path, FIRST), Keys(tmp_path / "other")
    syncer = run.syncer(bind="[::1]:0", keys=keys)
    with socket.create_connection(("::1", int(syncer.endpoint.rpartition(":")[2]))) as stranger:
        assert syncer.status()["learners"] == []  # By now the syncer has looked up the stranger's address.
        stranger.sendall(GREETING)
        syncer.wait_line("rejected a connection from ::1: it uses no keys")
    with pytest.raises(ConnectionError, match="wants keys"):
        diloco.status(syncer.endpoint, timeout_s=30)
    with pytest.raises(ConnectionError, match="wrong server key"):
        diloco.status(syncer.endpoint, timeout_s=30, **other.files())


@pytest.mark.usefixtures("loopback")
def test_a_tap_and_a_restart_find_the_syncer(run, process):
    old = run.syncer(bind="[::1]:0")
    with Tap(old.endpoint) as tap:
        fleets = start_light(process, tap.endpoint)
        old.wait_merges(FIRST)
        old.kill()
        run.restart(old).wait_merges(FIRST)
        end_light(fleets)


@pytest.mark.usefixtures("loopback")
def test_the_doctor_tries_the_port():
    checks = checks_of(check_syncer(SyncerSide("[::1]:0")))
    assert checks["address"].text.startswith("::1 (lo)") and checks["port"].state == "ok"
    assert checks["reach"].text.startswith("loopback") and "--bind [::]:0" in checks["reach"].text
    with diloco.Syncer("[::1]:0", **QUICK) as syncer:
        assert "a diloco syncer with 0 learners" in check_syncer(SyncerSide(syncer.endpoint)).first_wrong.text
    with pytest.raises(ValueError, match="one to listen on"):
        check_learner(LearnerSide("[::]:1"))


@pytest.mark.netns
def test_every_address_takes_both_kinds_and_orders_from_loopback_only(run, here):
    here.run("ip", "address", "add", "10.9.0.1/32", "dev", "lo")
    syncer = run.syncer(bind="[::]:0", insecure=True, place=here)
    assert syncer.endpoint == f"[::]:{syncer.port}"

    def order(address, value):
        return here.call(lambda: diloco.ctl(f"{address}:{syncer.port}", outer_lr=value, timeout_s=30))

    assert order("[::1]", 0.5) == "outer_lr = 0.5 (was 1)"
    assert order("127.0.0.1", 0.25) == "outer_lr = 0.25 (was 0.5)"  # the syncer sees ::ffff:127.0.0.1
    for address in (f"[{OWN}]", "10.9.0.1"):
        with pytest.raises(ValueError, match="accepts control commands only from its own machine"):
            order(address, 0.7)


@pytest.mark.netns
def test_a_star_is_ipv4_alone(run, here):
    syncer = run.syncer(bind="*:0", insecure=True, place=here)
    assert syncer.endpoint == f"0.0.0.0:{syncer.port}"
    with pytest.raises(ConnectionRefusedError):
        here.call(lambda: socket.create_connection(("::1", syncer.port)))


@pytest.mark.netns
@pytest.mark.parametrize(("name", "address"), [("six", "[::1]"), ("own", f"[{OWN}]"), ("both", "127.0.0.2")])
def test_a_name_is_its_ipv6_address_only_if_it_has_no_other(run, process, here, name, address):
    syncer = run.syncer(bind=f"{name}:0", insecure=name == "own", place=here)
    assert syncer.endpoint == f"{address}:{syncer.port}"
    fleets = start_light(process, f"{name}:{syncer.port}", place=here)
    syncer.wait_merges(FIRST)
    end_light(fleets)


@pytest.mark.netns
def test_a_link_local_address_is_reached_by_its_interface(run, here):
    here.run("ip", "address", "add", "fe80::1/64", "dev", "lo")
    syncer = run.syncer(bind="[fe80::1%lo]:0", insecure=True, place=here)
    assert syncer.endpoint == f"[fe80::1%lo]:{syncer.port}" and syncer.status()["learners"] == []
    with pytest.raises(ConnectionError, match="expected an interface of this machine"):
        here.call(lambda: diloco.status("[fe80::1%nowhere]:1"))


@pytest.mark.netns
def test_the_doctor_tells_who_reaches_every_address(here):
    def reach(bind, insecure):
        return checks_of(here.call(lambda: check_syncer(SyncerSide(bind, insecure))))["reach"].text

    assert f"[{OWN}]:0 can be reached from other machines" in reach("[::]:0", False)
    assert f"learners dial [{OWN}]:0:" in reach("[::]:0", True)
    assert OWN not in reach("*:0", True)
