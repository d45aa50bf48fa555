"""The time of one sync's merge for the shapes of Llama 3.2 1B with the default settings, on a device and on the host.

    python benchmarks/python/gpu_merge.py                           cuda, 8 members, all cores
    python benchmarks/python/gpu_merge.py --device cpu --shrink 16

A sync includes the host's part: the copies to the device and back, the outer step and the encoding of the downlink.
"""

from __future__ import annotations

import argparse
import statistics

import torch

from diloco import _C
from diloco._base.light import light


def llama_shapes(shrink: int) -> dict[str, list[int]]:
    width, shapes = 2048 // shrink, {"embed_tokens.weight": [128_256 // shrink, 2048 // shrink]}
    rows = {"q": width, "k": width // 4, "v": width // 4, "o": width, "gate": 4 * width, "up": 4 * width}
    for layer in range(16):
        shapes |= {f"layers.{layer}.{name}_proj.weight": [count, width] for name, count in rows.items()}
        shapes[f"layers.{layer}.down_proj.weight"] = [width, 4 * width]
    return shapes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--members", type=int, default=8)
    parser.add_argument("--threads", type=int, default=torch.get_num_threads())
    parser.add_argument("--shrink", type=int, default=1, help="divides the sides of all matrices")
    options = parser.parse_args()
    specs = [(name, shape, "bfloat16", []) for name, shape in llama_shapes(options.shrink).items()]
    settings = light.complete_settings({})
    for device, repeats in ((options.device, 3), ("", 1)):
        work = _C.Workloads(options.threads)
        work.add_sync(specs, settings, options.members, device)
        if device:
            work.run("sync")  # to warm up
        seconds = statistics.median(work.run("sync") for _ in range(repeats))
        print(f"{device or 'host'}: {seconds:.3g} s for {options.members} members, with {options.threads} threads")
        del work


if __name__ == "__main__":
    main()
