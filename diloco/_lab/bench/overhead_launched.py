"""The launched learner of `diloco bench overhead`: python -m diloco._lab.bench.overhead_launched STEPS FILE

It recovers, reads from a ShareLoader and reports its loss, as a launched script does.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch

from diloco._lab.bench.overhead_learner import BATCH, SHAPE
from diloco._lab.workload.paired import Pair
from diloco._lab.workload.transformer import Transformer
from diloco.data import ShareLoader, share


def main(steps: int, file: Path) -> None:
    torch.set_num_threads(1)
    pair = Pair(Transformer(SHAPE), lr=3e-4, reports_loss=True)
    loader = ShareLoader(torch.randint(SHAPE.vocabulary, (steps * BATCH, SHAPE.context + 1)), share(), BATCH)
    optimizer = pair.join()
    optimizer.recover(data=loader)
    times = pair.steps((one[:, :-1], one[:, 1:]) for one in loader)
    file.write_text(json.dumps([{"bare_s": bare_s, "blocked_s": blocked_s} for _, bare_s, blocked_s in times]))
    optimizer.close(finish=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
