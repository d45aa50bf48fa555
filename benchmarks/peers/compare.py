"""Two learners of this package, of torchft's DiLoCo, and of DiLoCo by hand over Gloo, in turn on this machine: one of
them 1, 2 and 5 times slower, and one killed and started again. Writes a report.

    benchmarks/peers/compare.py [--seconds 30] [--only straggler|kill] [--peers ours,torchft,by_hand] [--out FILE]

Needs `make setup`, and benchmarks/peers/setup.sh for torchft. Not part of CI: torchft and its kill take their time.
"""

from __future__ import annotations

import argparse
import json
import math
import socket
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from diloco._tools.report import common
from diloco.testing import Process, syncer_program

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TORCHFT = ROOT / "build" / "peers" / "bin"
TORCHFT_RELEASE = "torchft-nightly 2026.10.26"  # as setup.sh installs it
SLOW = (1, 2, 5)
TOKENS = 256  # training.TOKENS
START_S = 60.0
Line = dict[str, Any]


def free_port() -> int:
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        return int(one.getsockname()[1])


def wait(seconds: float) -> None:
    threading.Event().wait(seconds)


class Pair:
    """Two learners of one kind and whatever they meet at; ended with the block."""

    def __init__(self, kind: str, slow: int, folder: Path) -> None:
        self.kind, self.slow, self.folder = kind, slow, folder
        self.stack = ExitStack()
        self.processes: dict[int, Process] = {}

    def __enter__(self) -> Pair:
        self.port = free_port()
        if self.kind == "ours":
            self.spawn([syncer_program(), "--bind", f"127.0.0.1:{self.port}", "--log-level", "warning"], {}, "syncer")
        if self.kind == "torchft":
            options = ["--bind", f"127.0.0.1:{self.port}", "--min_replicas", "1", "--join_timeout_ms", "10000"]
            self.spawn([str(TORCHFT / "torchft_lighthouse"), *options], {}, "lighthouse")
        for number in (0, 1):
            self.start(number)
        return self

    def spawn(self, command: list[str], more: dict[str, str], name: str) -> Process:
        """Never a fork: the time that a learner takes to start is measured."""
        process = Process(command, name=name, env={"OMP_NUM_THREADS": "1", **more})
        self.stack.callback(process.close)
        return process

    def start(self, number: int) -> None:
        script = {"ours": "ours.py", "torchft": "with_torchft.py", "by_hand": "by_hand.py"}[self.kind]
        python = str(TORCHFT / "python") if self.kind == "torchft" else sys.executable
        env = {
            "PEER_ID": str(number),
            "PEER_LOG": str(self.log(number)),
            "PEER_SLOW": str(self.slow if number == 1 else 1),
            "PEER_ADDRESS": f"127.0.0.1:{self.port}",
            "PEER_PORT": str(free_port()),
        }
        self.processes[number] = self.spawn([python, str(HERE / script)], env, f"learner-{number}")

    def log(self, number: int) -> Path:
        return self.folder / f"steps-{number}.jsonl"

    def steps(self, number: int, since: float = 0.0, until: float = 1e18) -> list[Line]:
        text = self.log(number).read_text() if self.log(number).exists() else ""
        lines = [json.loads(line) for line in text.splitlines() if line.endswith("}")]
        return [line for line in lines if line["event"] == "step" and since <= line["t"] < until]

    def until(self, number: int, steps: int) -> None:
        deadline = time.monotonic() + START_S
        while len(self.steps(number)) < steps:
            if time.monotonic() > deadline or not self.processes[number].running:
                raise RuntimeError(
                    f"{self.kind}: learner {number} made no {steps} steps\n{self.processes[number].tail()}"
                )
            wait(0.1)

    def __exit__(self, *_: object) -> None:
        self.stack.close()


def straggler(kind: str, slow: int, seconds: float, folder: Path) -> dict[str, Any]:
    with Pair(kind, slow, folder) as pair:
        for number in (0, 1):
            pair.until(number, 3)
        began = time.time()
        wait(seconds)
        ended = time.time()
        runs = [pair.steps(number, began, ended) for number in (0, 1)]
    fast = runs[0]
    return {
        "kind": kind,
        "slow": slow,
        "tokens_per_s": sum(len(run) for run in runs) * TOKENS / (ended - began),
        "steps": [len(run) for run in runs],
        "step_ms": 1e3 * statistics.median(line["took"] for line in fast),
        "blocked_share": sum(line["blocked"] for line in fast) / (ended - began),
        "blocked_longest_ms": 1e3 * max(line["blocked"] for line in fast),
        "joint": [run[-1]["joint"] - run[0]["joint"] if run else 0 for run in runs],
    }


def kill(kind: str, seconds: float, folder: Path) -> dict[str, Any]:
    with Pair(kind, 1, folder) as pair:
        for number in (0, 1):
            pair.until(number, 30)
        wait(seconds / 3)
        killed = time.time()
        pair.processes[1].close()
        wait(seconds / 2)
        started = time.time()
        pair.start(1)
        wait(seconds)
        ended = time.time()
        survives = pair.processes[0].running
        before, after = pair.steps(0, 0.0, killed), pair.steps(0, killed, ended)
        back = pair.steps(1, started, ended)
        joint = [line for line in back if line["joint"] > 0]
        return {
            "kind": kind,
            "survives": survives,
            "before_longest_s": max(line["took"] for line in before[3:]),
            "survivor_steps": len(after),
            "survivor_longest_s": max((line["took"] for line in after), default=None) if survives else None,
            "first_step_s": back[0]["t"] - started if back else None,
            "first_joint_s": joint[0]["t"] - started if joint else None,
        }


def report(stragglers: list[dict[str, Any]], kills: list[dict[str, Any]], command: str) -> str:
    here = common("diloco.peers.1", command, 0)
    machine, software = here["machine"], here["software"]
    names = {"ours": "this package", "torchft": f"{TORCHFT_RELEASE}, DiLoCo", "by_hand": "by hand, Gloo"}
    lines = [
        "<!-- Written by benchmarks/peers/compare.py. -->",
        "",
        "# Beside torchft and DiLoCo by hand",
        "",
        f"`{command}` on {machine['cpu']}, {machine['cores']} cores, torch {software['torch']}. "
        "Two learners on one machine, 4.2 M parameters, one thread each, a sync every 24 steps; one run of each.",
        "Here torchft has one fragment and no overlap, whereas [the race](race.md) tunes both.",
        "",
    ]
    if stragglers:
        lines += [
            "One learner is slowed down by sleeping. Tokens: of both learners. Blocked: time of the fast one in its "
            "optimizer's step beyond the bare optimizer's, waiting for the other included.",
            "",
            "| | slower | tokens/s of the run | of its own at 1x | steps fast, slow | fast one blocked | longest |",
            "|---|---|---|---|---|---|---|",
        ]
        even = {one["kind"]: one["tokens_per_s"] for one in stragglers if one["slow"] == 1}
        for one in stragglers:
            share = 100 * one["tokens_per_s"] / even.get(one["kind"], math.nan)
            cells = [
                names[one["kind"]],
                f"{one['slow']}x",
                f"{one['tokens_per_s']:.0f}",
                f"{share:.0f} %",
                f"{one['steps'][0]}, {one['steps'][1]}",
                f"{100 * one['blocked_share']:.2f} %",
                f"{one['blocked_longest_ms']:.0f} ms",
            ]
            lines.append(f"| {' | '.join(cells)} |")
        lines.append("")
    if kills:
        lines += [
            "One learner gets SIGKILL and is started again. Times of the returned one from the start of its process, "
            "of which imports and the model take several seconds.",
            "",
            "| | survivor | longest step before | longest from the kill on | returned: first step | first merged |",
            "|---|---|---|---|---|---|",
        ]
        for one in kills:
            times = [one[key] for key in ("survivor_longest_s", "first_step_s", "first_joint_s")]
            cells = [
                names[one["kind"]],
                "trains on" if one["survives"] else "ends with an error",
                f"{one['before_longest_s']:.2f} s",
                *("-" if time is None else f"{time:.2f} s" for time in times),
            ]
            lines.append(f"| {' | '.join(cells)} |")
        lines.append("")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description="beside torchft and DiLoCo by hand")
    parser.add_argument("--seconds", type=float, default=30.0, help="of each run [default 30]")
    parser.add_argument("--only", choices=["straggler", "kill"])
    parser.add_argument("--peers", default="ours,torchft,by_hand")
    parser.add_argument("--slow", default=",".join(map(str, SLOW)))
    parser.add_argument("--json", type=Path, help="add what was found to this file, and report all that is in it")
    parser.add_argument("--out", type=Path, default=ROOT / "docs" / "results" / "peers.md")
    given = parser.parse_args()
    found: dict[str, list[dict[str, Any]]] = {"straggler": [], "kill": []}
    if given.json and given.json.exists():
        found = json.loads(given.json.read_text())
    for kind in given.peers.split(","):
        with tempfile.TemporaryDirectory(prefix="diloco-peers-") as folder:
            if given.only != "kill":
                for slow in map(int, given.slow.split(",")):
                    print(f"{kind}, one learner {slow}x slower", flush=True)
                    path = Path(folder, str(slow))
                    path.mkdir()
                    found["straggler"].append(straggler(kind, slow, given.seconds, path))
                    print(found["straggler"][-1], flush=True)
            if given.only != "straggler":
                print(f"{kind}, one learner killed", flush=True)
                found["kill"].append(kill(kind, given.seconds, Path(folder)))
                print(found["kill"][-1], flush=True)
    if given.json:
        given.json.write_text(json.dumps(found, indent=2) + "\n")
    given.out.write_text(report(found["straggler"], found["kill"], "make soak-peers"))
    print(f"report in {given.out}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
