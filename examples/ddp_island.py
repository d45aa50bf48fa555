"""Two islands: each is a DDP job of two ranks that train one copy of a model, and one learner of the run.

python examples/ddp_island.py    a syncer and two islands, checked at the end
torchrun --nproc-per-node 2 examples/ddp_island.py --syncer 127.0.0.1:29400 --learner-id a
                                 one island of the run at that address

To a DDP script two things are added: the wrapper around the optimizer, and the tokens of this rank's batch. Rank 0
sends and receives for all of its island.
"""

import datetime
import sys
from itertools import chain, islice, repeat

import common
import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import diloco

RANKS, BATCH, LENGTH, WIDTH = 2, 8, 32, 64
LAUNCH = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(RANKS))


class Net(nn.Module):
    """A small language model over bytes: the loss of rows of them."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(128, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, 128)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(LENGTH), persistent=False)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.layers(self.embed(rows[:, :-1]), mask=self.mask, is_causal=True))
        return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def train(run: common.Run) -> None:
    rank = distributed.get_rank()
    torch.manual_seed(0)
    net = Net()
    model = DistributedDataParallel(net)
    # The ranks divide the island's share among them.
    loader = diloco.data.ShareLoader(run.text.unfold(0, LENGTH + 1, 1), run.share, BATCH, drop_last=True)
    inner = torch.optim.AdamW(net.parameters(), lr=3e-3)
    # On all ranks.
    with diloco.DiLoCoOptimizer(inner, net, run.syncer, learner_id=run.learner_id) as optimizer:
        run.wait_for_others()
        for batch in islice(chain.from_iterable(repeat(loader)), run.steps):  # epoch after epoch
            loss = model(batch)
            optimizer.zero_grad()
            loss.backward()
            optimizer.add_tokens(BATCH * LENGTH)  # of this rank; those of all ranks are added up
            optimizer.step()
            if rank == 0:
                run.report(loss.item(), optimizer.stats())
        sent = optimizer.stats()["bytes_out"] / 2**20
    print(f"[{run.learner_id}] rank {rank} of {distributed.get_world_size()} sent {sent:.2f} MiB", flush=True)


def main() -> None:
    run = common.start(launch=LAUNCH, sync_every=8, num_fragments=4)
    # The timeout is how long an island stands still when one of its ranks is lost, before it ends.
    distributed.init_process_group("gloo", timeout=datetime.timedelta(minutes=2))
    try:
        train(run)
    finally:
        distributed.destroy_process_group()


if __name__ == "__main__":
    main()
