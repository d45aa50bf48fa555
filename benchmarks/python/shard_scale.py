"""What shards give, with real syncer processes and light learners (docs/reference/by-hand.md).

shard_scale.py links      bytes merged per second with 4 shards against 1, each behind its own rate-limited link
shard_scale.py size       time, memory and CPU of 1 and 4 shards for each of --parameters
shard_scale.py kill       4 shards and 2 learners; one shard is killed and returns, and the ledger is audited
"""

import argparse
import json
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import diloco
from diloco import audit
from diloco._lab.bench.fleet_cell import fleet_program
from diloco._lab.testing import Host, Process, SyncerProcess, connect

FRAGMENTS, LEARNERS, SHARDS = 24, 2, 4
SETTINGS = {"num_fragments": FRAGMENTS, "sync_every": FRAGMENTS, "heartbeat_timeout_s": 120}
PATIENCE_S = 600.0


def start_shard(stack: ExitStack, index: int, count: int, preset: str | None = None, **options: Any) -> SyncerProcess:
    options |= {"preset": preset} if preset else {"downlink_dtype": "bf16"}
    shard: SyncerProcess = stack.enter_context(
        SyncerProcess(options=["--shard", f"{index}/{count}"], **SETTINGS, **options)
    )
    return shard


@contextmanager
def learners(
    shards: Sequence[SyncerProcess], parameters: float, step_s: float, *more: str, place: Host | None = None
) -> Iterator[float]:
    """Light learners that train inside the block. Gives the seconds that they took to join."""
    words = [f"--syncer={addresses(shards)}", f"--parameters={int(parameters)}", f"--tensors={4 * FRAGMENTS}", *more]
    words += [f"--learners={LEARNERS}", f"--of={LEARNERS}", f"--step-s={step_s}", f"--join-s={PATIENCE_S}"]
    began = time.monotonic()
    with Process([fleet_program(), *words], name="learners", place=place) as fleet:
        fleet.wait_for("ready", timeout_s=PATIENCE_S)
        fleet.tell("start")
        yield time.monotonic() - began
        fleet.close_stdin()
        fleet.wait_success(PATIENCE_S)


def addresses(shards: Sequence[SyncerProcess]) -> str:
    return ",".join(shard.endpoint for shard in shards)


def contributions(shards: Sequence[SyncerProcess]) -> int:
    return sum(len(event["members"]) for shard in shards for event in list(shard.events) if event["event"] == "merge")


def wait_for_syncs(shards: Sequence[SyncerProcess], syncs: int) -> None:
    """Until as many more contributions are merged as that many syncs of all learners have."""
    deadline = time.monotonic() + PATIENCE_S
    wanted = contributions(shards) + syncs * LEARNERS * FRAGMENTS
    while contributions(shards) < wanted:
        if time.monotonic() > deadline:
            raise TimeoutError(f"{syncs} syncs were not merged within {PATIENCE_S:g} s")
        time.sleep(0.02)


def cpu_s(shards: Sequence[SyncerProcess]) -> float:
    ticks = (Path(f"/proc/{shard.pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13] for shard in shards)
    return sum(int(user) + int(system) for user, system in ticks) / os.sysconf("SC_CLK_TCK")


def merged_bytes_per_s(count: int, rate_mbit: float, parameters: float) -> float:
    with ExitStack() as stack:
        here, shards = stack.enter_context(Host("learners")), []
        for index in range(count):
            there = stack.enter_context(Host(f"shard{index}"))
            link = stack.enter_context(connect(here, there, rate_mbit=rate_mbit))
            shards.append(start_shard(stack, index, count, bind=f"{link.address(there)}:0", insecure=True, place=there))
        with learners(shards, parameters, 0.01, place=here):
            wait_for_syncs(shards, 2)
            began, before = time.monotonic(), contributions(shards)
            time.sleep(20)
            return (contributions(shards) - before) * 2 * parameters / FRAGMENTS / (time.monotonic() - began)


def links(_: argparse.Namespace) -> dict[str, Any]:
    rate_mbit, parameters = 50.0, 6e6
    one, four = (merged_bytes_per_s(count, rate_mbit, parameters) for count in (1, SHARDS))
    return {"link_bytes_per_s": rate_mbit * 1e6 / 8, "one": one, "four": four, "ratio": four / one, "goal": 3.5}


def costs(count: int, parameters: float, preset: str | None) -> dict[str, float]:
    syncs = 2
    with ExitStack() as stack:
        shards = [start_shard(stack, index, count, preset) for index in range(count)]
        with learners(shards, parameters, parameters * 6e-10) as join_s:
            wait_for_syncs(shards, 1)
            before, used_s = contributions(shards), cpu_s(shards)
            wait_for_syncs(shards, syncs)
            merged = (contributions(shards) - before) * parameters / FRAGMENTS
            return {
                "join_ns_a_parameter": 1e9 * join_s / parameters,
                "cpu_ns_a_merged_parameter": 1e9 * (cpu_s(shards) - used_s) / merged,
                "peak_bytes_a_parameter": max(shard.memory_bytes("VmHWM") for shard in shards) / parameters,
            }


def size(options: argparse.Namespace) -> dict[str, Any]:
    report = {}
    for parameters in options.parameters:
        one, four = (costs(count, parameters, options.preset) for count in (1, SHARDS))
        ratio = four["peak_bytes_a_parameter"] / one["peak_bytes_a_parameter"]
        report[f"{parameters:g}"] = {"one": one, "four": four, "memory_ratio": ratio, "goal": 0.33}
    return report


def kill(options: argparse.Namespace) -> dict[str, Any]:
    parameters = options.parameters[-1]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        logs = [folder / f"events-{index}.jsonl" for index in range(SHARDS)]
        with ExitStack() as stack:
            shards = [
                start_shard(stack, index, SHARDS, options.preset, event_log=log) for index, log in enumerate(logs)
            ]
            with learners(shards, parameters, parameters * 6e-10, f"--ledger-dir={folder}"):
                wait_for_syncs(shards, 1)
                shards[1].kill()
                before = contributions(shards)
                wait_for_syncs(shards, 1)
                meanwhile = contributions(shards) - before
                shards[1] = stack.enter_context(shards[1].restart())
                shards[1].wait_for("merge", timeout_s=PATIENCE_S)
                wait_for_syncs(shards, 1)
                status = diloco.status(addresses(shards), PATIENCE_S)
            for shard in shards:
                shard.stop()
        report = audit.audit(audit.read_events(logs)[0], audit.read_ledgers(folder))
    return {
        "parameters": parameters,
        "merged_while_away": meanwhile,
        "versions": [fragment["version"] for fragment in status["fragments"]],
        **{key: report[key] for key in ("ok", "errors", "ledger")},
    }


def main() -> None:
    parts = {"links": links, "size": size, "kill": kill}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--parameters", type=float, nargs="+", default=[1e8, 1e9], help="kill takes the last")
    parser.add_argument("--preset", help="for size and kill; the tensors are vectors, which no merge orthogonalises")
    options = parser.parse_args()
    if options.preset and options.part == "links":
        parser.error("links fills its links with bf16, so it takes no --preset.")
    print(json.dumps(parts[options.part](options), indent=1))


if __name__ == "__main__":
    main()
