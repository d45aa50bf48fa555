"""An island: a DDP job whose ranks train one copy of a model, and one learner of the run.

diloco launch --learners 2 --ranks 2 --out run examples/ddp_island.py

To a DDP script two things are added: the wrapper around the optimizer, and the tokens of this rank's batch. Rank 0
sends and receives for all of its island.
"""

import argparse
import datetime
import os
from itertools import chain, islice, repeat
from pathlib import Path

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import diloco

BATCH, LENGTH, WIDTH = 8, 32, 64


class Net(nn.Module):
    """A small language model over bytes: the loss of rows of them."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(256, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, 256)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=False)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.layers(self.embed(rows[:, :-1]), mask=self.mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def train(options: argparse.Namespace, device: torch.device) -> None:
    rank = distributed.get_rank()
    torch.manual_seed(0)
    net = Net().to(device)
    model = DistributedDataParallel(net)
    rows = torch.tensor(list(options.text.read_bytes())).unfold(0, LENGTH + 1, 1)
    # The ranks divide the island's share among them.
    loader = diloco.data.ShareLoader(rows, diloco.data.share(), BATCH, drop_last=True)
    inner = torch.optim.AdamW(net.parameters(), lr=3e-3)
    # On all ranks.
    with diloco.DiLoCoOptimizer(inner, net, options.syncer, learner_id=options.learner_id) as optimizer:
        optimizer.recover(data=loader)  # after a restart, the data and the optimizer continue
        for step, batch in enumerate(islice(chain.from_iterable(repeat(loader)), options.steps), 1):
            loss = model(batch.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.add_tokens(BATCH * LENGTH)  # of this rank; those of all ranks are added up
            optimizer.report_loss(loss)  # for the syncer's page
            optimizer.step()
            if rank == 0:
                print(f"step {step}: loss {loss.item():.4f}")
            if optimizer.finished:  # the run's token budget is spent
                break
        optimizer.close(finish=True)  # the model has the global weights now
        sent = optimizer.stats()["bytes_out"] / 2**20
    print(f"rank {rank} of {distributed.get_world_size()} sent {sent:.2f} MiB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--syncer", metavar="HOST:PORT", help="not needed under diloco launch")
    parser.add_argument("--learner-id", help="not needed under diloco launch")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--text", type=Path, default=argparse.__file__, help="a file to learn; default: Python source")
    options = parser.parse_args()
    device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
    if device.type != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    backend = distributed.get_default_backend_for_device(device)  # NCCL on GPUs, and Gloo on a CPU
    # The timeout is how long an island stands still when one of its ranks is lost, before it ends.
    distributed.init_process_group(backend, timeout=datetime.timedelta(minutes=2))
    train(options, device)
    distributed.destroy_process_group()  # After an error NCCL would wait here for the other ranks, and hide it.


if __name__ == "__main__":
    main()
