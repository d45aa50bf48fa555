"""`diloco replay`: a run of real processes, made again bit for bit from its event log and what the syncer kept."""

from __future__ import annotations

import functools
import json
import os
import random
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from launch import forks, run_program
from tiny_learner import TinyLearner
from typer.testing import CliRunner

import diloco
from diloco._lab.testing import SyncerProcess
from diloco._tools.replay import rounds
from diloco.cli import app

ROOT = Path(__file__).resolve().parents[3]
BUILD = Path(os.environ.get("DILOCO_BUILD_DIR", ROOT / "build" / str(sys.implementation.cache_tag)))
QUICK = {"sync_every": 8, "num_fragments": 4, "heartbeat_interval_s": 0.2, "heartbeat_timeout_s": 1.5}
MOMENTUM = {"outer_optimizer": "nesterov", "outer_momentum": 0.5, "outer_lr": 0.5}
ONE_ISOTROPIC = {"merge_overrides": "^2.weight=iso"}  # the other matrices have RDA


class Tape:
    """What a run has left: logs of every incarnation of the syncer, and the folder of payloads."""

    def __init__(self, folder: Path) -> None:
        self.capture = folder / "capture"
        self.logs: list[Path] = []
        self.snapshots: dict[Path, list[list[int]]] = {}  # with the versions of their fragments

    def replay(self, *arguments: object, status: int = 0) -> str:
        """What `diloco replay` says."""
        words = ["replay", *self.logs, "--capture", self.capture, *arguments]
        done = CliRunner().invoke(app, [str(word) for word in words])
        assert done.exit_code == status, done.output
        return done.output

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        found = (json.loads(line) for log in self.logs for line in log.read_text().splitlines())
        return [event for event in found if event["event"] in kinds]


@functools.cache
def recorded(folder: Path, rounds: int) -> Tape:
    """4 learners, of which one is killed every 4 rounds and comes back. The syncer is killed, and goes on from what
    it has stored, momentum included, or from newer weights that learners hold. A snapshot every 5 kills."""
    tape, chance, running = Tape(folder), random.Random(7), {}
    with ExitStack() as stack:

        def begin(name: str) -> None:
            running[name] = TinyLearner(syncer.endpoint, name, seed=ord(name), step_time_s=0.005, forks=forks())
            stack.callback(running[name].close)

        syncer: SyncerProcess | None = None
        for incarnation in range(2):
            tape.logs.append(folder / f"events-{incarnation}.jsonl")
            folders = ["--capture", str(tape.capture), "--state-dir", str(folder / "state")]
            options = {"event_log": tape.logs[-1], "options": folders, **QUICK, **MOMENTUM, **ONE_ISOTROPIC}
            syncer = SyncerProcess(**options) if syncer is None else syncer.restart(**options)
            stack.callback(syncer.close)
            for name in sorted(set("abcd") - set(running)):
                begin(name)
            for kills in range(rounds // 8):
                for name in "abcd":
                    syncer.wait_merges(name, start=0)
                syncer.wait_merges(chance.choice("abcd"), 4)
                if kills % 5 == 0:
                    snapshot = folder / f"snapshot-{len(tape.snapshots)}"
                    tape.snapshots[snapshot] = diloco.snapshot(syncer.endpoint, snapshot)["versions"]
                victim = chance.choice("abcd")
                running[victim].kill()
                begin(victim)
            syncer.kill()
    return tape


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("run")


@pytest.fixture
def tape(sized: Callable[[str, int, int], int], folder: Path) -> Tape:
    return recorded(folder, sized("rounds", 10, 200))


def test_every_version_of_a_run_with_kills_is_made_again(tape: Tape, tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    text = tape.replay("--json", report, "--out", tmp_path / "weights.pt")
    assert "of 2 syncer processes made again, bit for bit" in text
    told = json.loads(report.read_text())
    merges, made = tape.events("merge"), tape.events("merge", "init")
    assert told["versions"] == len(made) and told["missing"] == 0 and told["trouble"] is None
    assert len(merges) >= 10
    assert max(len(merge["members"]) for merge in merges) > 1
    assert any(event["outer_steps"] > 0 for event in tape.events("init") if "outer_steps" in event)
    weights = torch.load(tmp_path / "weights.pt", weights_only=True)
    assert "0.weight" in weights and all(torch.isfinite(tensor).all() for tensor in weights.values())


def test_a_restart_from_each_snapshot_begins_with_its_bits_and_is_made_again(tape: Tape, tmp_path: Path) -> None:
    made = {(event["fragment"], *event["version"]): event for event in tape.events("merge", "init")}
    assert len(tape.snapshots) >= 2
    for number, (snapshot, versions) in enumerate(tape.snapshots.items()):
        again, names = Tape(tmp_path / snapshot.name), "abcd"[: 1 + number % 4]
        again.logs.append(tmp_path / f"{snapshot.name}.jsonl")
        options = ["--capture", str(again.capture), "--from-snapshot", str(snapshot)]
        with (
            SyncerProcess(event_log=again.logs[0], options=options, **QUICK, **MOMENTUM, **ONE_ISOTROPIC) as syncer,
            ExitStack() as stack,
        ):
            for name in names:
                stack.enter_context(
                    TinyLearner(syncer.endpoint, name, seed=ord(name), step_time_s=0.005, forks=forks())
                )
            for name in names:
                syncer.wait_merges(name, 8, start=0)
            syncer.stop()
        first = {event["fragment"]: event for event in again.events("init")}
        for fragment, version in enumerate(versions):
            for checksum in ("theta", "outer_state"):
                assert first[fragment][checksum] == made[(fragment, *version)][checksum]
        assert "made again, bit for bit" in again.replay()


@pytest.mark.parametrize("instructions", ["x86-64", "x86-64-v3", "x86-64-v4"])
@pytest.mark.parametrize("threads", [1, 3])
def test_replay_has_the_same_bits_with_every_instruction_set(tape: Tape, instructions: str, threads: int) -> None:
    program = BUILD / "tests" / "cpp" / "replay" / f"diloco-replay-{instructions}"
    if not program.exists():
        assert os.environ.get("CI") != "true", f"{program} is missing; `make test-all` builds it"
        pytest.skip("the C++ tests are not built")
    flags = Path("/proc/cpuinfo").read_text()
    if {"x86-64-v3": " avx2 ", "x86-64-v4": " avx512vl "}.get(instructions, "") not in flags:
        pytest.skip(f"this CPU has no {instructions}")
    joined = tape.capture.parent / "joined.jsonl"
    joined.write_bytes(b"".join(log.read_bytes() for log in tape.logs))
    done = run_program(program, joined, tape.capture, str(threads), timeout_s=60)
    assert (done.returncode, done.stdout) == (0, f"{len(tape.events('merge', 'init'))}\n"), done.stderr
    for name, states in (("d5b3c54", 4), ("iso-2", 2), ("iso-3", 2)):  # all versions of the isotropic merge
        sample = Path(__file__).parents[2] / "released" / name
        done = run_program(program, sample / "iso.jsonl", sample / "iso", threads)
        assert (done.returncode, done.stdout) == (0, f"{states}\n"), done.stderr


def test_until_and_explain_tell_of_one_round(tape: Tape, tmp_path: Path) -> None:
    merges = tape.events("merge")
    merge = next(merge for merge in merges if len(merge["members"]) > 1)
    report = tmp_path / "report.json"
    name = f"{merge['version'][0]}.{merge['round']}"
    text = tape.replay("--until", name, "--explain", name, "--json", report)
    told = json.loads(report.read_text())["round"]
    assert [one["learner"] for one in told["members"]] == [one["learner"] for one in merge["members"]]
    assert sum(one["weight"] for one in told["members"]) == pytest.approx(1.0)
    assert all(abs(one["cosine"]) <= 1.0 + 1e-6 and one["norm"] > 0.0 for one in told["members"])
    assert max(one["cosine"] for one in told["members"]) > 0.3
    everybody = {one["learner"] for one in told["members"] + told["others"]}
    assert everybody <= set("abcd") and f"round {merge['round']}: fragment" in text
    second = next(merge for merge in merges if merge["version"][0] == merges[-1]["version"][0])
    name = f"{second['version'][0]}.{second['round']}"
    assert f"version {second['version'][0]}.{second['version'][1]}" in tape.replay("--explain", name)
    assert "has no merge of round 9999999" in tape.replay("--explain", "9999999", status=2)


def test_first_difference_is_named(tape: Tape, tmp_path: Path) -> None:
    other = Tape(tmp_path)
    other.capture, other.logs = tape.capture, [tmp_path / "forged.jsonl"]
    lines = tape.logs[0].read_text().splitlines()
    at = [i for i, line in enumerate(lines) if json.loads(line)["event"] == "merge"][3]
    forged = json.loads(lines[at])
    forged["theta"] = "0" * 16
    del forged["crc"]
    lines[at] = json.dumps(forged)
    other.logs[0].write_text("\n".join(lines) + "\n")
    text = other.replay(status=1)
    assert f"DIFFERS in round {forged['round']}, fragment {forged['fragment']}" in text
    assert "checksum of the weights: the log says 0000000000000000" in text


def test_bad_tapes_are_told_apart(tape: Tape, tmp_path: Path) -> None:
    other = Tape(tmp_path)
    other.logs = [tmp_path / "events.jsonl"]
    log = tape.logs[0].read_bytes()

    other.capture = tape.capture  # a killed syncer leaves half a line
    other.logs[0].write_bytes(log[: log.rindex(b'"') - 30])
    assert "is torn and was left out" in other.replay()

    flipped = bytearray(log)
    flipped[re.search(rb'"steps":\d+', log).end() - 1] ^= 1  # the last digit: a leading 0 would be no JSON
    other.logs[0].write_bytes(flipped)
    assert "was changed or damaged: its checksum is another one" in other.replay(status=1)

    other.logs[0].write_bytes(log)  # the capture of another run
    other.capture = tmp_path / "capture"
    other.capture.mkdir()
    (other.capture / "0123456789abcdef.payload").write_bytes(b"x")
    assert "is the capture of another run" in other.replay(status=1)
    other.capture = tmp_path / "nowhere"
    assert "is not a directory" in other.replay(status=2)


def test_payload_that_is_missing_or_damaged_is_named(tape: Tape, tmp_path: Path) -> None:
    merge = tape.events("merge")[-1]
    payload = f"{merge['members'][0]['payload']}.payload"
    other = Tape(tmp_path)
    other.capture, other.logs = tmp_path / "capture", tape.logs
    shutil.copytree(tape.capture, other.capture)
    data = bytearray((other.capture / payload).read_bytes())
    data[0] ^= 1
    (other.capture / payload).write_bytes(data)
    assert f"{payload} is damaged" in other.replay(status=1)
    (other.capture / payload).unlink()
    assert f"{payload} is not there" in other.replay(status=1)
    os.mkfifo(other.capture / payload)
    assert f"{payload}' is not a regular file" in other.replay(status=1)


def test_full_capture_ends_loudly_and_the_run_goes_on(
    syncer: Callable[..., SyncerProcess], learner: Callable[..., TinyLearner], tmp_path: Path
) -> None:
    tape = Tape(tmp_path)
    tape.logs = [tmp_path / "events.jsonl"]
    options = ["--capture", str(tape.capture), "--capture-bytes", "30000"]
    server = syncer(event_log=tape.logs[0], options=options, **QUICK)
    one = learner(server, "a", step_time_s=0.002)
    assert "at most 29.3 KiB" in server.wait_line("what is merged is kept for `diloco replay`")
    assert "[capture-ended]" in server.wait_line("nothing more is kept in")
    server.wait_merges("a", 3)
    told = server.status()["capture"]
    assert 0 < told["bytes"] <= told["limit_bytes"] == 30000 and "--capture-bytes" in told["ended"]
    one.finish()
    server.stop()
    assert "versions cannot be made again, the first in round" in tape.replay(status=1)


def incarnation(*events: dict[str, Any]) -> list[dict[str, Any]]:
    """`events` around one merge: opened at 1.0 s, closed at 1.5 s, written at 1.6 s; a to d were asked, a is in."""
    member = {
        "learner": "a",
        "from": 0,
        "to": 64,
        "steps": 2,
        "base": [1, 4],
        "weight": 1.0,
        "norm": 2.0,
        "answer_s": 0.1,
    }
    times = {"quorum_s": 0.1, "wait_s": 0.4, "grace_s": 0.4, "merge_s": 0.1, "delta_norm": 2.0}
    asked = ["a", "b", "c", "d"]
    return sorted(
        [
            {"event": "start", "t": 0.0},
            *({"event": "join", "t": 0.1, "learner": name} for name in [*asked, "e", "f"]),
            {"event": "leave", "t": 0.5, "learner": "f", "why": "killed"},
            {"event": "open", "t": 1.0, "round": 7, "fragment": 2, "pulled": asked},
            {"event": "merge", "t": 1.6, "round": 7, "fragment": 2, "version": [1, 5], "clock": 30, "reason": "cap"}
            | {"members": [member], "pulled": asked, **times},
            *events,
        ],
        key=lambda event: event["t"],
    )


def test_the_late_and_the_absent_are_explained() -> None:
    events = incarnation(
        {"event": "late", "t": 1.2, "learner": "b", "fragment": 1, "round": 6},
        {"event": "late", "t": 1.75, "learner": "b", "fragment": 2, "round": 7},
        {"event": "leave", "t": 1.3, "learner": "c", "why": "silent for 5 s"},
        {"event": "start", "t": 9.0},
        {"event": "late", "t": 9.1, "learner": "d", "fragment": 2, "round": 1},
    )
    told = rounds.explain(events, rounds.find(events, "1.7"))
    assert [one["versions_behind"] for one in told["members"]] == [0]
    others = {one["learner"]: one for one in told["others"]}
    assert others["b"]["late_s"] == pytest.approx(0.25)
    assert "left before it had answered: silent" in others["c"]["why"]
    assert "had not answered when the log ends" in others["d"]["why"]
    assert "not asked" in others["e"]["why"] and "f" not in others
    assert "b: not in, 0.25 s late; merged in a later round" in rounds.text(told)


@pytest.mark.parametrize("name", ["", "x", "1.x", ".7", "1.2.3", "-1"])
def test_names_of_rounds_that_are_none(name: str) -> None:
    with pytest.raises(ValueError, match="expected a round like 17"):
        rounds.find(incarnation(), name)


def test_no_weights_are_written_while_a_fragment_has_none(tape: Tape, tmp_path: Path) -> None:
    lines = tape.logs[0].read_text().splitlines(keepends=True)
    first = next(number for number, line in enumerate(lines) if json.loads(line)["event"] == "init")
    short = Tape(tape.capture.parent)
    short.logs = [tmp_path / "short.jsonl"]
    short.logs[0].write_text("".join(lines[: first + 1]))
    assert "not every fragment has weights" in short.replay("--out", tmp_path / "weights.pt", status=2)
    assert not (tmp_path / "weights.pt").exists()
