"""The first join of a model shaped like a 0.5 B LLM, beside raw TCP that moves the same bytes into fresh memory,
and the time for which its steps block the training thread."""

import argparse
import json
import mmap
import socket
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import torch

import diloco
from diloco._lab.testing import SyncerProcess

WIDTH, LAYERS, VOCABULARY = 896, 24, 151936
ROWS = {"q": 896, "k": 128, "v": 128, "o": 896, "gate": 4864, "up": 4864, "down": 4864}
CYCLE = 24  # steps in which every fragment is synchronised once


def model(scale: float) -> dict[str, torch.Tensor]:
    rows = {f"layers.{layer}.{name}.weight": count for layer in range(LAYERS) for name, count in ROWS.items()}
    rows["embed_tokens.weight"] = VOCABULARY
    return {name: torch.full((int(count * scale), WIDTH), 0.5, requires_grad=True) for name, count in rows.items()}


def raw_tcp_s(size: int, advice: int) -> float:
    source = torch.ones(size, dtype=torch.uint8).numpy().data
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        receiver, _ = server.accept()
        with receiver, ThreadPoolExecutor(1) as pool, mmap.mmap(-1, size, mmap.MAP_PRIVATE) as fresh:
            fresh.madvise(advice)
            began, done = time.perf_counter(), 0
            sending = pool.submit(sender.sendall, source)
            with memoryview(fresh) as into:
                while done < size:
                    done += receiver.recv_into(into[done:])
            sending.result()
            return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="of the number of parameters")
    parser.add_argument("--preset", default="none", help="of the syncer")
    given = parser.parse_args()
    scale = given.scale
    tensors = model(scale)
    with SyncerProcess(preset=given.preset) as syncer, torch.no_grad():
        began = time.perf_counter()
        with diloco.Learner(tensors, syncer.endpoint, learner_id="a", join_timeout_s=600) as learner:
            join_s, stats = time.perf_counter() - began, learner.stats()
            for step in range(3 * CYCLE):
                if step == CYCLE:
                    learner.take_blocked()
                for tensor in tensors.values():
                    tensor[0] += 1e-3
                time.sleep(0.4 * scale)
                learner.step(1000)
            blocked = learner.take_blocked()
    moved = [stats["bytes_out"], stats["bytes_in"]]
    plain_s, huge_s = (sum(raw_tcp_s(size, how) for size in moved) for how in (mmap.MADV_NORMAL, mmap.MADV_HUGEPAGE))
    report = {
        "parameters": sum(tensor.numel() for tensor in tensors.values()),
        "bytes_up_and_down": moved,
        "join_s": join_s,
        "join_against_raw_tcp": join_s / plain_s,
        "join_against_raw_tcp_into_huge_pages": join_s / huge_s,
        "longest_against_median_block": max(blocked) / statistics.median(blocked),
    }
    print(json.dumps(report, indent=1))


if __name__ == "__main__":
    main()
