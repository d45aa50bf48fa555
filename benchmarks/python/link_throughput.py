"""What a learner and a syncer get out of a long link, and whether training waits for it.

    python benchmarks/python/link_throughput.py [--seconds 15] [--cell RTT_MS,MBIT,LOSS_PERCENT,LANES]... [--json FILE]

Each cell is two hosts (network namespaces; needs root) joined by a link with that round trip, rate and loss, and a run
whose fragments are due all the time. Measured once the first weights are there: the bytes that arrive each way (f32
down, which fills the link; bf16 up), beside as many raw TCP connections over the same link, and the training thread's
longest call into the package. Exit status 1 if in any cell that was above LONGEST_CALL_S, or merges stopped.

Delay comes from a forwarder process on this machine (diloco/_lab/testing/tun_forwarder.py) that shares the cores with
the run and bounds what 1 Gbit/s can give.
"""

from __future__ import annotations

import argparse
import json
import select
import socket
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import diloco
from diloco._lab.testing import Host, LearnerProcess, SyncerProcess, connect, missing

LONGEST_CALL_S = 0.25  # in steps of 0.1 s on a machine that also forwards every packet
FRAGMENTS = 16  # of 4 MiB
LEARNER = f"""
import json, sys, time, torch, diloco
torch.set_num_threads(1)
tensors = {{str(i): torch.zeros(1024, 1024, requires_grad=True) for i in range({FRAGMENTS})}}
learner = diloco.Learner(tensors, sys.argv[1], learner_id="a", join_timeout_s=120)
while True:
    for tensor in tensors.values():
        tensor.data[0] += 1e-3
    learner.step()
    measured = dict(call_s=learner.take_blocked()[-1], bytes_in=learner.stats()["bytes_in"], t=time.monotonic())
    print(json.dumps(dict(event="step", **measured)), flush=True)
    time.sleep(0.1)
"""


@dataclass(frozen=True)
class Cell:
    round_trip_ms: float
    mbit: float
    loss_percent: float
    lanes: int


# A dozen of all 3 x 2 x 2 x 3.
CELLS = (
    Cell(20, 100, 0, 1),
    Cell(20, 1000, 0, 1),
    Cell(20, 1000, 1, 1),
    Cell(20, 1000, 1, 4),
    Cell(80, 100, 0, 1),
    Cell(80, 100, 1, 4),
    Cell(80, 1000, 0, 1),
    Cell(80, 1000, 0, 4),
    Cell(80, 1000, 1, 16),
    Cell(150, 100, 0, 1),
    Cell(150, 1000, 0, 4),
    Cell(150, 1000, 1, 16),
)


@dataclass(frozen=True)
class Found:
    cell: Cell
    up_mbit: float
    down_mbit: float
    raw_mbit: float
    merges: int
    longest_call_s: float

    @property
    def never_blocked(self) -> bool:
        return self.longest_call_s <= LONGEST_CALL_S


def raw_tcp_mbit(sender: Host, receiver: Host, address: str, connections: int, seconds: float) -> float:
    """One way, over the second half of the time: the first is for TCP to find its rate."""
    with ExitStack() as stack:
        listener = stack.enter_context(sender.call(lambda: socket.create_server((address, 0))))
        readers = [stack.enter_context(receiver.socket(socket.SOCK_STREAM)) for _ in range(connections)]
        for reader in readers:
            reader.connect(listener.getsockname())
        writers = [stack.enter_context(listener.accept()[0]) for _ in readers]
        data = bytearray(1 << 20)
        for _ in range(2):
            received, end = 0, time.monotonic() + seconds / 2
            while time.monotonic() < end:
                readable, writable, _ = select.select(readers, writers, [], 0.01)
                received += sum(reader.recv_into(data) for reader in readable)
                for writer in writable:
                    writer.send(data, socket.MSG_DONTWAIT)
        return 8e-6 * received / (seconds / 2)


def measure(cell: Cell, seconds: float) -> Found:
    with ExitStack() as stack:
        here, there = (stack.enter_context(Host(name)) for name in ("syncer", "learner"))
        shape = {"rate_mbit": cell.mbit, "delay_ms": cell.round_trip_ms / 2, "loss": cell.loss_percent / 100}
        link = stack.enter_context(connect(there, here, **shape))
        raw_mbit = raw_tcp_mbit(here, there, link.address(here), cell.lanes, seconds / 2)
        syncer = stack.enter_context(
            SyncerProcess(bind="0.0.0.0:0", insecure=True, place=here, lanes=cell.lanes, sync_every=4, overlap_steps=2,
                          num_fragments=FRAGMENTS, max_inflight=FRAGMENTS, heartbeat_timeout_s=20)
        )  # fmt: skip
        address = f"{link.address(here)}:{syncer.port}"

        def moved() -> dict[str, int]:
            counted: dict[str, int] = here.call(lambda: diloco.status(address))["bytes"]
            return counted

        learner = stack.enter_context(LearnerProcess(address, code=LEARNER, place=there))
        syncer.wait_merges("a", 2, start=0, timeout_s=120)
        before, mark, began = moved(), syncer.mark(), time.monotonic()
        start = learner.mark()
        time.sleep(seconds)
        after, took = moved(), time.monotonic() - began
        steps = [event for event in learner.events[start:] if event.get("event") == "step"]
        syncer.wait_merges("a", timeout_s=60)  # it has not stopped
        merges = [event for event in syncer.events[mark:] if event.get("event") == "merge"]
        return Found(
            cell,
            8e-6 * (after["in"] - before["in"]) / took,
            8e-6 * (steps[-1]["bytes_in"] - steps[0]["bytes_in"]) / (steps[-1]["t"] - steps[0]["t"]),
            raw_mbit,
            len(merges),
            max(event["call_s"] for event in steps),
        )


HEAD = "round trip  Mbit/s  loss lanes       up     down  raw TCP  merges  longest call"


def line(found: Found) -> str:
    cell = found.cell
    return (
        f"{cell.round_trip_ms:>7g} ms{cell.mbit:>8g}{cell.loss_percent:>5g}%{cell.lanes:>6}{found.up_mbit:>9.1f}"
        f"{found.down_mbit:>9.1f}{found.raw_mbit:>9.1f}{found.merges:>8}{1e3 * found.longest_call_s:>11.1f} ms"
        f"{'' if found.never_blocked else '  BLOCKED'}"
    )


def parse_cell(text: str) -> Cell:
    round_trip, mbit, loss, lanes = text.split(",")
    return Cell(float(round_trip), float(mbit), float(loss), int(lanes))


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--cell", type=parse_cell, action="append", metavar="RTT_MS,MBIT,LOSS_PERCENT,LANES")
    parser.add_argument("--json", metavar="FILE")
    arguments = parser.parse_args(argv)
    if why := missing():
        print(f"network namespaces are needed: {why}", file=sys.stderr)
        return 2
    print(HEAD, flush=True)
    found = []
    for cell in arguments.cell or CELLS:
        found.append(measure(cell, arguments.seconds))
        print(line(found[-1]), flush=True)
    if arguments.json:
        rows = [{**asdict(one), "never_blocked": one.never_blocked} for one in found]
        Path(arguments.json).write_text(json.dumps(rows, indent=2) + "\n")
    return 0 if all(one.never_blocked for one in found) else 1


if __name__ == "__main__":
    sys.exit(main())
