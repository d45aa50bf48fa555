"""Keys between real processes: who gets in, what goes over the wire, and what everybody is told who does not fit."""

from __future__ import annotations

import os
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
from launch import run_diloco
from light import FIRST, start_light
from tap import Tap
from toys import small_model

import diloco
from diloco._lab.testing import Keys, ProcessError, syncer_program
from diloco._tools.doctor import SyncerSide, check_syncer


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    folder = tmp_path / "keys"
    folder.mkdir()
    return Keys(folder, "a", "b")


def test_keygen_makes_pairs_that_a_run_works_with(run: Any, tmp_path: Path) -> None:
    done = run_diloco("keygen", "syncer", "a", "--folder", tmp_path, cold=True)
    assert done.returncode == 0, done.stderr
    secret, public = tmp_path / "a.secret", tmp_path / "a.public"
    assert secret.stat().st_mode & 0o777 == 0o600
    assert public.read_text().split()[0] in done.stdout
    assert secret.read_text().split()[-1] not in done.stdout

    syncer = run.syncer(options=["--key-file", str(tmp_path / "syncer.secret"), "--allow-list", str(public)])
    env = {"DILOCO_KEY_FILE": str(secret), "DILOCO_SYNCER_KEY_FILE": str(tmp_path / "syncer.public")}
    learner = run.learner(syncer, "a", env=env)
    syncer.wait_merges("a", 2)
    shown = run_diloco("status", syncer.endpoint, env=env)
    assert (shown.returncode, "learner=a state=" in shown.stdout) == (0, True), shown
    ready = run_diloco("doctor", "--syncer", syncer.endpoint, env=env)
    assert "a diloco syncer" in ready.stdout, ready.stdout
    unready = run_diloco("doctor", "--syncer", syncer.endpoint)
    assert (unready.returncode, "wants keys" in unready.stdout) == (1, True), unready.stdout
    run.end(syncer, learner)


def test_bad_key_files_are_value_errors(keys: Keys) -> None:
    files = keys.files("a")
    with pytest.raises(ValueError, match=r"expected both or neither of key_file.*got only key_file"):
        diloco.Learner(small_model(), "127.0.0.1:1", key_file=files["key_file"])
    Path(files["key_file"]).chmod(0o644)
    for ask in (
        lambda: diloco.Learner(small_model(), "127.0.0.1:1", **files),
        lambda: diloco.status("127.0.0.1:1", **files),
    ):
        with pytest.raises(
            ValueError, match=r"a\.secret' can be used by others \(mode 0644\): expected 0600; chmod 600"
        ):
            ask()
    with pytest.raises(ValueError, match="can be used by others"):
        diloco.Syncer(preset="none", key_file=files["key_file"], allow_list=keys.allow_list)


def test_a_syncer_with_half_the_options_does_not_start(syncer: Any, keys: Keys) -> None:
    for options in (keys.syncer_options()[:2], keys.syncer_options()[2:], [*keys.syncer_options(), "--insecure"]):
        with pytest.raises(ProcessError, match="exited with status 2"):
            syncer(options=options)


def test_doctor_looks_at_the_syncers_keys(keys: Keys) -> None:
    secret, listed = str(keys.folder / "syncer.secret"), str(keys.allow_list)
    report = check_syncer(SyncerSide(bind="0.0.0.0:0", key_file=secret, allow_list=listed))
    assert report.ready, report.verdict
    assert f"--key-file {secret} --allow-list {listed}" in report.next
    assert report.checks[0].values["allowed"] == 3
    keys.allow_list.chmod(0o666)
    report = check_syncer(SyncerSide(key_file=secret, allow_list=listed))
    assert "can be changed by others" in report.verdict


# ---- a run ----


def test_a_run_is_encrypted_and_survives_its_syncer(run: Any, tap: Any, keys: Keys) -> None:
    """The same learner over the same relay: without keys it sees every message's magic, with them none."""
    plain, secured = run.syncer(), run.syncer(keys=keys)
    seen = {}
    for name, at, env in (("a", plain, {}), ("b", secured, keys.environment("b"))):
        relay = tap(at)
        learner = run.learner(relay, name, env=env)
        at.wait_merges(name, 2)
        seen[name] = {kind for one in relay.connections for kind in (*one.up.seen, *one.down.seen)}
        assert sum(one.up.forwarded for one in relay.connections) > 10_000
        if name == "a":
            learner.finish()
    assert len(seen["a"]) > 5
    assert not seen["b"]
    secured.kill()
    secured.wait()
    back = run.restart(secured)
    back.wait_merges("b", 2)
    assert [one["id"] for one in back.status()["learners"]] == ["b"]


def test_a_recorded_connection_is_worth_nothing(run: Any, keys: Keys) -> None:
    """F145: everything that a learner has sent, sent again at once and after a restart of the syncer."""
    syncer = run.syncer(keys=keys)
    with Recorder(syncer.endpoint) as relay:
        learner = run.learner(relay, "a", env=keys.environment("a"))
        syncer.wait_merges("a", 2)
        recorded = relay.recorded()
        learner.finish()
    assert len(recorded) >= 2
    while (before := syncer.status())["learners"][0]["state"] != "gone" or "merging" in str(before["rounds"]):
        pass  # what it has sent itself may still be merged
    start = syncer.mark()
    for bytes_sent in recorded:
        replay(syncer.endpoint, bytes_sent)
    after = syncer.status()
    assert [one["version"] for one in after["fragments"]] == [one["version"] for one in before["fragments"]]
    assert not [event for event in syncer.events[start:] if event["event"] == "join"]
    syncer.kill()
    syncer.wait()
    back = run.restart(syncer)
    for bytes_sent in recorded:
        replay(back.endpoint, bytes_sent)
    assert back.status()["learners"] == []


class Recorder(Tap):
    """Keeps what learners send, by connection."""

    def __init__(self, target: str) -> None:
        self._sent: dict[int, bytearray] = {}
        self._guard = threading.Lock()
        super().__init__(target)

    def _send(self, connection: Any, way: Any, data: bytes) -> None:
        if way is connection.up:
            with self._guard:
                self._sent.setdefault(connection.index, bytearray()).extend(data)
        super()._send(connection, way, data)

    def recorded(self) -> list[bytes]:
        with self._guard:
            return [bytes(data) for data in self._sent.values()]


def replay(endpoint: str, data: bytes) -> None:
    """Sends it and reads until the syncer hangs up, which it must."""
    host, port = endpoint.rsplit(":", 1)
    with socket.create_connection((host, int(port)), timeout=20) as peer:
        try:
            peer.sendall(data)
            while peer.recv(1 << 16):
                pass
        except (ConnectionResetError, BrokenPipeError):
            pass


class Tamperer(Tap):
    """Once armed, flips one bit of what a learner sends on that connection."""

    armed: Any = None

    def _send(self, connection: Any, way: Any, data: bytes) -> None:
        if connection is self.armed and way is connection.up and len(data) > 100:
            self.armed, data = None, data[:-1] + bytes([data[-1] ^ 1])
        super()._send(connection, way, data)


@pytest.mark.parametrize("which", [-2, -1], ids=["control", "bulk"])
def test_a_bit_that_is_changed_on_the_way_ends_the_connection(
    run: Any, process: Any, tmp_path: Path, which: int
) -> None:
    """Wire case 79: the keys find it, not our checksums, which anybody could make right. libzmq 4.3.4 then reads no
    more of the connection without closing it, so it is that one connection's silence that ends the session."""
    keys = Keys(tmp_path, FIRST)
    syncer = run.syncer(keys=keys, heartbeat_timeout_s=3)
    with Tamperer(syncer.endpoint) as relay:
        start_light(process, relay.endpoint, **keys.files(FIRST))
        syncer.wait_merges(FIRST, 1, start=0)  # A changed handshake would only be repeated.
        relay.armed = relay.connections[which]
        syncer.wait_for("leave")
        syncer.wait_merges(FIRST, 8)
    assert syncer.status()["cut"]["malformed"] == 0


def test_a_key_that_cannot_be_read_is_named(syncer: Any, keys: Keys) -> None:
    (keys.folder / "syncer.secret").chmod(0)
    without_privileges = ["setpriv", "--inh-caps=-all", "--bounding-set=-all"] if os.geteuid() == 0 else []
    with pytest.raises(ProcessError, match=r"syncer\.secret' .*Permission denied"):
        syncer(keys=keys, program=[*without_privileges, syncer_program()])


def test_a_stranger_is_told_and_the_syncer_says_how_to_let_it_in(run: Any, keys: Keys, tmp_path: Path) -> None:
    syncer = run.syncer(keys=keys)
    others = tmp_path / "others"
    others.mkdir()
    theirs = Keys(others, "late")
    env = theirs.environment("late") | {"DILOCO_SYNCER_KEY_FILE": keys.files()["syncer_key_file"]}
    stranger = run.learner(syncer, "late", env=env)
    told = stranger.wait_for("error")
    assert told["type"] == "ValueError"
    assert "is not on the allow-list of the syncer" in told["text"]
    line = syncer.wait_line("to admit it, add the line `").split("`")[1]
    syncer.wait_line("[key-trouble]")
    with keys.allow_list.open("a") as file:
        file.write(line.replace("LEARNER_ID", "late") + "\n")
    admitted = run.learner(syncer, "late", env=env)
    syncer.wait_merges("late", 1)
    impostor = run.learner(syncer, "c", env=keys.environment("b"))
    assert "'c', but its key is for 'b'" in impostor.wait_for("error")["text"]
    syncer.wait_line("[refused-key]")
    assert syncer.status()["cut"]["turned_away"] >= 3
    run.end(syncer, admitted)


@pytest.mark.netns
def test_off_loopback_between_hosts(run: Any, host: Any, link: Any, keys: Keys) -> None:
    """Keys in place of --insecure; a host without them learns why it gets nothing."""
    server, near, far = host("server"), host("near"), host("far")
    syncer = run.syncer(bind="0.0.0.0:0", keys=keys, place=server)
    learners = []
    for name, there in (("a", near), ("b", far)):
        address = f"{link(there, server, delay_ms=5).address(server)}:{syncer.port}"
        learners.append(run.learner(address, name, place=there, env=keys.environment(name)))
    for learner in learners:
        syncer.wait_merges(learner.learner_id, 2, start=0)
    bare = run.learner(address, "bare", place=far)
    assert "wants keys, and none were given here" in bare.wait_for("error")["text"]
    assert {event["learner"] for event in syncer.events if event["event"] == "join"} == {"a", "b"}
    run.end(syncer, *learners)
