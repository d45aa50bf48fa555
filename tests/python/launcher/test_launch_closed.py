"""Mapped ports, proxies and SSH tunnels, with the commands of docs/guides/sites.md."""

import json
import re
import shlex
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from launch import SUPPORT, run_diloco
from launched import SCRIPT, assert_delivered, events, logs, training, until
from pods import write_manifests
from walkthrough import DOCS, blocks
from watching import installed

import diloco
from diloco._base.launch import Launch
from diloco._checkpoint.client import Client, Request
from diloco._lab.testing import Process
from diloco._lab.testing.gateways import Squid, Sshd, ssh_command
from diloco._launcher.node.processes import parents
from diloco._launcher.sites.proxy import PASSWORD_VARIABLE, Proxy, RefusedError

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("warm_starts")]
COMMANDS = "".join(blocks(DOCS / "guides/sites.md", "sh")).splitlines()
INVITATION = Path(__file__).parents[2] / "released/invitation-1/lyon.invite"
TELLTALE = "s3same"  # a part of the password that no quoting changes


def documented(part, changes=None):
    (command,) = (one for one in COMMANDS if part in one)
    for old, new in (changes or {}).items():
        command = command.replace(old, new)
    return shlex.split(command)[1:]


@pytest.fixture
def launch(program, tmp_path):
    def start(words, place, **options):
        words = [word.replace("1e9", "1e8") for word in words[:-1]]
        new = program(*words, SCRIPT, "127.0.0.1:9", tmp_path, module="diloco", place=place, cwd=tmp_path, **options)
        if "--listen" in words:
            new.wait_line("lets another site join", stream="stdout")
        return new

    return start


def invite(home, site):
    assert run_diloco("invite", "run1", site, cwd=home).returncode == 0


def merged_again(out, site):
    before = len(events(out, "merge"))
    until(
        lambda: sum(f"{site}." in str(one["members"]) for one in events(out, "merge")[before:]) > 4, lambda: logs(out)
    )


def end_with_one_model(home, **launchers):
    (home / "hurry").touch()
    for out, launcher in launchers.items():
        assert launcher.wait(100) == 0, launcher.tail(80) + logs(home / out)
        launcher.wait_line("with 0 learner restarts", stream="stdout")
    assert len({(home / out / "model.safetensors").read_bytes() for out in launchers}) == 1


def shown_by(pid, file):
    """Returns that file of /proc for all processes below this one."""
    found = b""
    for child in (child for child, parent in parents().items() if parent == pid):
        with suppress(OSError):
            found += Path(f"/proc/{child}/{file}").read_bytes() + shown_by(child, file)
    return found


@pytest.mark.netns
def test_a_run_behind_a_mapped_port_moves_and_keeps_its_invitations(host, tap, launch, tmp_path):
    here, out = host("here"), tmp_path / "run1"
    old, new = (here.call(lambda: tap("127.0.0.1:29410")) for _ in range(2))
    first = launch(documented(":40123", {"203.0.113.7:40123": old.endpoint}), here)
    invite(tmp_path, "lyon")
    lyon = launch(documented(":40567", {"--syncer 203.0.113.7:40567": ""}), here)
    training(out, "lyon.learner-0")
    for launcher in (lyon, first):
        launcher.send_signal(signal.SIGINT)
        launcher.wait()
    old.close()

    first = launch(documented(":40123", {"203.0.113.7:40123": new.endpoint}), here)
    first.wait_line(f"--syncer {new.endpoint}", stream="stdout")
    lost = run_diloco(*documented("doctor"), place=here, cwd=tmp_path)
    assert lost.returncode == 1 and "Give --syncer" in lost.stdout
    lyon = launch(documented(":40567", {"203.0.113.7:40567": new.endpoint}), here)
    training(out, "lyon.learner-0", incarnation=2)

    invite(tmp_path, "oslo")  # It only asks, so the end of the run must not wait for it.
    done = run_diloco("doctor", "--join", "oslo.invite", "--json", "doctor.json", place=here, cwd=tmp_path)
    checks = {one["name"]: one for one in json.loads((tmp_path / "doctor.json").read_text())["checks"]}
    assert done.returncode == 0 and checks["version"]["there"] == diloco.__version__, done.stdout
    assert checks["link"]["up_bytes_per_s"] > 0 and "interval" in checks
    end_with_one_model(tmp_path, lyon=lyon, run1=first)


@pytest.mark.netns
@pytest.mark.parametrize("cut_every_s", [2, 60])
def test_a_site_trains_through_a_squid_that_cuts_every_connection(host, process, launch, tmp_path, cut_every_s):
    installed("squid")
    here, out, env = host("here"), tmp_path / "run1", {PASSWORD_VARIABLE: Squid.PASSWORD}
    squid = process(Squid, here, tmp_path)
    first = launch(documented(":40123", {"203.0.113.7:40123": "127.0.0.1:29410"}), here)
    invite(tmp_path, "lyon")
    join = documented("--proxy", {"proxy.example.org:3128": Squid.ADDRESS})
    refused = launch(join, here, env={PASSWORD_VARIABLE: f"not {TELLTALE}"})
    assert refused.wait(30) == 1 and "[proxy-refused]" in refused.tail() and TELLTALE not in refused.tail(999)
    for more, text in (([], "\nready"), (["--syncer", "127.0.0.1:80"], "its rules forbid it")):
        assert text in (said := run_diloco("doctor", *join[1:5], *more, place=here, cwd=tmp_path, env=env).stdout)
        assert set(re.findall(r"127\.0\.0\.1:\d+", said)) <= {"127.0.0.1:29410", Squid.ADDRESS, *more}

    lyon = launch(join, here, env=env)
    incarnation = training(out, "lyon.learner-0")
    pid = json.loads((tmp_path / "lyon/launch.json").read_text())["pid"]
    shown = shown_by(pid, "cmdline") + shown_by(pid, "environ")
    assert b"--proxy=http://ada@" in shown and TELLTALE.encode() not in shown
    for _ in range(3):
        time.sleep(cut_every_s)
        squid.close()
        squid = process(Squid, here, tmp_path)
        merged_again(out, "lyon")
    end_with_one_model(tmp_path, lyon=lyon, run1=first)
    assert sum(one["incarnation"] == incarnation["incarnation"] for one in events(out, "join")) > 3
    assert_delivered(out, incarnation)
    assert "exact:" in run_diloco("audit", "run1", "lyon", cwd=tmp_path).stdout
    (holder,) = (one for one in tmp_path.rglob("*") if one.is_file() and TELLTALE.encode() in one.read_bytes())
    assert holder.name == "proxy.secret" and not holder.stat().st_mode & 0o077 and TELLTALE not in lyon.tail(9999)


@pytest.mark.netns
def test_sites_without_an_open_port_meet_through_ssh(host, link, process, launch, tmp_path):
    installed("sshd")
    hosts, out = {name: host(name) for name in ("first", "lyon", "oslo", "login", "relay")}, tmp_path / "run1"
    relay = {name: link(hosts[name], hosts["relay"]).address(hosts["relay"]) for name in ("first", "lyon", "login")}
    login = link(hosts["oslo"], hosts["login"]).address(hosts["login"])
    for name in ("first", "lyon", "oslo"):
        hosts[name].iptables("-A", "INPUT", "!", "-i", "lo", "-p", "tcp", "--syn", "-j", "DROP")
    for name in ("login", "relay"):
        process(Sshd, hosts[name], tmp_path)

    def ssh(site, flag, address, when):
        command = ssh_command(tmp_path, {"relay.example.org": address, "login.example.org": login})
        (new := process(Process, [*command, *documented(flag)], name="ssh", place=hosts[site])).wait_line(when)
        return new

    reverse = ssh("first", " -R ", relay["first"], "remote forward success")
    ssh("oslo", " -J ", relay["login"], "Local forwarding listening")
    first = launch(documented("--listen relay", {"relay.example.org": relay["lyon"]}), hosts["first"])
    invite(tmp_path, "lyon"), invite(tmp_path, "oslo")
    lyon = launch(documented(":40567", {"--syncer 203.0.113.7:40567": ""}), hosts["lyon"])
    oslo = launch(documented("oslo.invite"), hosts["oslo"])
    incarnations = [training(out, f"{site}.learner-0") for site in ("lyon", "oslo")]
    assert "invited site" in run_diloco("ctl", "oslo", "pause", place=hosts["oslo"], cwd=tmp_path).stderr
    reverse.kill()
    lyon.wait_line("The syncer does not answer", stream="stdout")
    ssh("first", " -R ", relay["first"], "remote forward success")
    merged_again(out, "lyon"), merged_again(out, "oslo")
    end_with_one_model(tmp_path, lyon=lyon, oslo=oslo, run1=first)
    for incarnation in incarnations:
        assert_delivered(out, incarnation)


def test_a_download_goes_on_after_each_cut(syncer, tap):
    running = syncer(num_fragments=1)
    diloco.Learner(torch.nn.Linear(4096, 2048), running.endpoint).close()
    whole, way = Client(running.endpoint, ("", ""), 60).read("weights/0"), tap(running)
    client, got = Client(way.endpoint, ("", ""), 60, resumes=True), []
    client.ask(Request("weights/0")), client.ask(Request("weights/0", 4, 8))
    for piece in client.pieces():
        got.append(piece.data)
        if len(got) % 8 == 1:
            way.cut_all()
    assert b"".join(got) == whole and next(client.pieces()).data == whole[4:12] and len(way.connections) > 2


def test_a_greeting_that_arrives_with_the_proxys_reply_is_kept():
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as beside:
        call = beside.submit(Proxy("http", *server.getsockname()).connect, "[::1]", 29410)
        with server.accept()[0] as served:
            assert served.recv(4096).startswith(b"CONNECT [::1]:29410 ")
            served.sendall(b"HTTP/1.1 200 OK\r\nVia: test\r\n\r\nhello")
        with call.result() as opened:
            assert opened.recv(9) == b"hello"


def test_a_socks_proxy_gets_the_password(program):
    proxy = program("127.0.0.1", "127.0.0.1", script=SUPPORT / "socks_proxy.py", env={"LOGIN": "ada:a@b"})
    address = proxy.wait_line(":", stream="stdout")
    with socket.create_server(("127.0.0.1", 0)) as server:
        Proxy.parse(f"socks5://ada:a%40b@{address}").connect(*server.getsockname()).close()
        for wrong in (f"ada:other@{address}", address):
            with pytest.raises(RefusedError, match=PASSWORD_VARIABLE):
                Proxy.parse(wrong).connect(*server.getsockname())


@pytest.mark.parametrize(
    "url", ["https://ada:{}@proxy:1", "http://ada:{}@proxy", "ada:{}", "http://{}@proxy:1", "ada:{}@localhost:1"]
)
def test_a_refused_url_is_not_quoted(url, tmp_path):
    done = run_diloco("launch", "--join", INVITATION, "--proxy", url.format(TELLTALE), SCRIPT, cwd=tmp_path)
    assert done.returncode == 2 and "--proxy" in done.stderr and TELLTALE not in done.stdout + done.stderr


def test_pods_get_secrets_and_variables_and_no_password_in_their_commands(tmp_path):
    words = "--proxy", "http://ada@proxy:3128", "--secret", "tokens", "--env", "NOTE=a=$(b)"
    manifests = write_manifests(tmp_path, "--join", INVITATION, *words, "train.py", env={PASSWORD_VARIABLE: TELLTALE})
    (container,) = manifests["Job", "-learner-0"]["spec"]["template"]["spec"]["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "tokens"}}]
    assert {"name": "NOTE", "value": "a=$$(b)"} in container["env"]
    assert [key for key, one in manifests.items() if TELLTALE in json.dumps(one)] == [("Secret", "-learners")]
    pytest.importorskip("kubernetes_validate").validate(manifests["Job", "-learner-0"], "1.33", strict=True)


GIVES_UP_SOON = """
from diloco._launcher.node import island
island._WAIT_FOR_SYNCER_S = 0
raise SystemExit(island.main())
"""


def test_a_joined_pod_that_finds_no_syncer_is_not_replaced(process, tmp_path):
    job = write_manifests(tmp_path, "--join", INVITATION, "train.py")["Job", "-learner-0"]["spec"]
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        env = Launch(f"127.0.0.1:{nobody.getsockname()[1]}", "lyon.learner-0", is_joined=True).variables()
        argv = [sys.executable, "-c", GIVES_UP_SOON, "--in-pod", "1", "train.py"]
        pod = process(Process, argv, name="pod", env=env)
        ending = {"operator": "In", "values": [pod.wait(100)]}
    assert "no syncer within" in pod.tail()
    assert {"action": "FailIndex", "onExitCodes": ending} in job["podFailurePolicy"]["rules"]


SIGNALS_ITSELF = """
import signal, sys, torch, diloco
from diloco._base.launch import this_launch
learner = diloco.Learner(torch.nn.Linear(2, 2))
print(learner, "in lockstep:", this_launch().lockstep, file=sys.stderr)
learner.step(1)
signal.raise_signal(signal.SIGTERM)
"""


def test_a_learner_behind_a_proxy_knows_the_syncers_address_and_mode(program, syncer, tmp_path):
    address = syncer(mode="lockstep", options=["--state-dir", str(tmp_path / "state")]).endpoint
    proxy = program("127.0.0.1", "127.0.0.1", script=SUPPORT / "socks_proxy.py").wait_line(":", stream="stdout")
    env = Launch(address, "a", is_launched=True, is_joined=True, volume="own").variables()
    words = f"--proxy={proxy}", 1, "-c", SIGNALS_ITSELF
    (node := program(*words, module="diloco._launcher.node.island", env=env, cwd=tmp_path)).wait(200)
    assert f"<diloco.Learner 'a' of {address}> in lockstep: True" in node.stderr_lines
    assert node.tail(99).count("a has stopped without finishing the step under way") == 1
