"""Starts the rank of an island, after it has chosen the GPU. Importing torch's modules could make that choice final."""

import os

from benchmarks.gpu.journal import read_order

if __name__ == "__main__":
    if gpu := read_order()[2]["shared_gpu"]:
        # NCCL accepts two ranks on one GPU if it takes them for two hosts. They then talk through sockets.
        os.environ.update(CUDA_VISIBLE_DEVICES=gpu, NCCL_HOSTID=f"host-of-{os.environ['RANK']}", NCCL_IB_DISABLE="1")
    from benchmarks.gpu import island

    island.main()
