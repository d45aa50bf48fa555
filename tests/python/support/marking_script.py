"""One pass over samples, each of which raises its own weight: marking_script.py SAMPLES WORKERS [START_METHOD]

Rank 0 appends a line to `steps` for each step, and one to `starts` with Adam's count of steps at each start.
"""

import os
import sys
import time

import torch

import diloco


def note(file, value):
    if os.environ["RANK"] == "0":
        with open(file, "a") as notes:
            print(value, file=notes)


class Model(torch.nn.Linear):
    def forward(self, batch):
        noise = super().forward(torch.randn(8, 8)) - torch.randn(8, 8)
        return noise.square().mean() - ranks * self.marks[batch].sum()


if __name__ == "__main__":
    samples, workers, ranks = int(sys.argv[1]), int(sys.argv[2]), int(os.environ["WORLD_SIZE"])
    model = Model(8, 8)
    model.marks = torch.nn.Parameter(torch.zeros(samples))
    adam, sgd = torch.optim.AdamW([model.weight, model.bias]), torch.optim.SGD([model.marks], 1)
    if ranks > 1:
        torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = diloco.DiLoCoOptimizer([adam, sgd], model)
    loading = {"num_workers": workers, "multiprocessing_context": "".join(sys.argv[3:]) or None}
    loader = diloco.data.ShareLoader(torch.arange(samples), diloco.data.share(), 8 // ranks, **loading)
    optimizer.recover(data=loader)
    note("starts", int(max((state["step"] for state in adam.state.values()), default=0)))
    for _ in range(loader.epoch, 1):
        for batch in loader:
            time.sleep(0.005 if os.path.exists("hurry") else 0.1)
            optimizer.zero_grad()
            model(batch).backward()
            optimizer.add_tokens(len(batch))
            optimizer.step()
            note("steps", 1)
    optimizer.close(finish=True)
