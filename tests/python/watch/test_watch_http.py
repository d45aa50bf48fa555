"""The options of `diloco-syncer --http`, and what its server answers and refuses."""

from __future__ import annotations

import json
import os
import re
import socket
from urllib.parse import urlsplit

import pytest
from launch import run_program
from launched import until
from watching import QUICK, fetch, url_of, view_at

from diloco._lab.testing.processes import syncer_program

HTTP = ["--http", "127.0.0.1:0"]


def thread_names(pid: int) -> set[str]:
    names = set()
    for task in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{task}/comm") as name:
            names.add(name.read().strip())
    return names


def test_it_is_off_by_default(syncer) -> None:
    plain, serving = syncer(), syncer(options=HTTP)
    view_at(url_of(serving))
    assert "diloco-http" in thread_names(serving.pid) - thread_names(plain.pid)
    assert plain.stop() == 0 and serving.stop() == 0
    assert len(plain.stdout_lines) == 1


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--http 0.0.0.0:0", "can be reached from other machines.*--http-public"),
        ("--http [::]:0 --insecure", "can be reached from other machines.*--http-public"),
        ("--http *:0", "can be reached from other machines.*--http-public"),
        ("--http 9400", "--http: expected HOST:PORT.*the port is missing"),
        ("--http ::1:9400", "--http: .*goes in brackets"),
        ("--http-public", "requires --http"),
        ("--http 127.0.0.1:0 --http-shards 127.0.0.1:0", "--http-shards: .*port 0"),
        ("--http 127.0.0.1:0 --shard 0/3 --http-shards {}", "of the 2 other shards, got 1"),
    ],
)
def test_wrong_options_are_refused_before_anything_is_stored(options, said, nobody, tmp_path) -> None:
    words = ["--bind", "127.0.0.1:0", "--state-dir", tmp_path / "state", *options.format(nobody).split()]
    done = run_program(syncer_program(), *words)
    assert done.returncode == 2 and re.search(said, done.stderr), done.stderr
    assert not (tmp_path / "state").exists()


def test_a_port_in_use_is_named_and_can_be_taken_again_after_a_kill(syncer, tmp_path) -> None:
    first = syncer(options=[*HTTP, "--endpoint-file", str(tmp_path / "at")])
    url = url_of(first)
    assert (tmp_path / "at.http").read_text() == f"{url}\n" and view_at(url)
    again = ["--http", urlsplit(url).netloc]
    done = run_program(syncer_program(), "--bind", "127.0.0.1:0", *again)
    assert done.returncode == 1 and f"port {urlsplit(url).port} of 127.0.0.1: Address already in use" in done.stderr
    first.kill()
    first.wait()
    assert url_of(syncer(options=again)) == url


@pytest.mark.netns
@pytest.mark.parametrize("address", ["0.0.0.0", "[::]"])
def test_the_flag_allows_an_address_off_loopback_and_any_host_name(address, syncer, host) -> None:
    place = host("a")
    url = url_of(syncer(place=place, options=["--http", f"{address}:0", "--http-public"]))
    local = url.replace(address, "[::1]" if ":" in address else "127.0.0.1")
    assert place.call(lambda: fetch(f"{local}metrics", Host="syncer.example"))[0] == 200


@pytest.mark.netns
def test_shards_reach_each_other_over_ipv6(syncer, host) -> None:
    place = host("a")
    other = url_of(syncer(place=place, options=["--shard", "0/2", "--http", "[::1]:0"]))
    options = ["--shard", "1/2", "--http", "[::1]:0", "--http-shards", urlsplit(other).netloc]
    url = url_of(syncer(place=place, options=options))
    assert re.fullmatch(r"http://\[::1\]:[1-9]\d*/", url)
    until(lambda: place.call(lambda: view_at(url))["shards_answering"] == 2)
    alone = place.call(lambda: view_at(other))["limit"]["sentence"]
    assert "1 of 2 syncer shards" in alone and "--http-shards" in alone


def test_it_only_reads_and_only_for_this_machine(syncer) -> None:
    url = url_of(syncer(options=["--http", "localhost:0"], run_id="r"))
    assert json.loads(fetch(f"{url}status.json")[1])["settings"]["run_id"] == "r"
    assert fetch(url, "HEAD") == (200, "")
    assert [fetch(url, method)[0] for method in ("POST", "PUT", "DELETE")] == [405] * 3
    assert [fetch(url + path)[0] for path in ("ctl", "../etc/passwd", "metrics/")] == [404] * 3
    assert fetch(url, Host="localhost:8000")[0] == 200  # the near end of an SSH tunnel
    code, text = fetch(f"{url}status.json", Host="other.example")
    assert code == 403 and "--http-public" in text


def test_clients_that_hang_take_few_descriptors_and_hold_up_neither_rounds_nor_the_end(syncer, learner, cleanup):
    running = syncer(options=HTTP, **QUICK)
    url = url_of(running)
    learner(running, "a")
    running.wait_merges("a")
    before = len(os.listdir(f"/proc/{running.pid}/fd"))

    def hanging(request: bytes) -> socket.socket:
        connection = cleanup.enter_context(socket.create_connection(("127.0.0.1", urlsplit(url).port)))
        connection.sendall(request)
        return connection

    clients = [hanging(request) for request in (b"", b"GET /metr", b"GET / HTTP/1.1\r\nHost: localhost\r\n") * 30]
    running.wait_merges("a", 10)
    assert len(os.listdir(f"/proc/{running.pid}/fd")) <= before + 32
    for client in clients:
        client.close()
    assert fetch(f"{url}metrics")[0] == 200
    hanging(b"GET /metr")
    assert running.stop() == 0
