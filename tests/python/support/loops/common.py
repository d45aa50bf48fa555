"""What the scripts of the loop's tests share. Each process appends its facts to a file of its own."""

import json
import os
import time
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

NAME = f"{os.environ.get('DILOCO_LEARNER_ID', 'alone')} {os.environ.get('LOCAL_RANK', '0')}"
FACTS = Path(os.environ.get("FACTS", "facts"))
CONTEXT = 16


def fact(**values):
    FACTS.mkdir(exist_ok=True)
    with open(FACTS / f"{NAME} {os.getpid()}", "a") as file:
        print(json.dumps({"who": NAME, "pid": os.getpid(), "at": time.time(), **values}), file=file)


def pace():
    """Stands for a GPU's work. The first learners wait for each other, as equal machines would begin together."""
    (started := FACTS / "started").mkdir(parents=True, exist_ok=True)
    (started / NAME.split()[0]).touch()
    while len(os.listdir(started)) < int(os.environ.get("MEET", 0)):
        time.sleep(0.01)
    time.sleep(float(os.environ.get("PACE", 0)))


def text():
    """Returns the bytes for training and those that are held out."""
    letters = np.frombuffer(" ".join(" ".join(topics.values()).split()).encode("ascii", "ignore"), np.uint8)
    pieces = letters[: len(letters) // 500 * 500].reshape(-1, 500)
    return np.delete(pieces, np.s_[::20], 0).ravel(), pieces[::20].ravel()


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.wte, self.wpe, self.lm_head = nn.Embedding(128, 48), nn.Embedding(CONTEXT, 48), nn.Linear(48, 128)
        self.block = nn.TransformerEncoderLayer(48, 4, 96, dropout=0.0, batch_first=True, norm_first=True)

    def forward(self, rows):
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        hidden = self.block(self.wte(rows[:, :-1]) + self.wpe.weight, mask, is_causal=True)
        return functional.cross_entropy(self.lm_head(hidden).flatten(0, 1), rows[:, 1:].flatten())


@torch.no_grad()
def text_loss(model):
    return model(torch.tensor(text()[1]).long().unfold(0, CONTEXT + 1, CONTEXT + 1)).item()


def table(count, seed):
    """Has inputs, their classes and their numbers."""
    teacher, rows = (torch.Generator().manual_seed(one) for one in (0, 1 + seed))
    first, second = torch.randn(16, 24, generator=teacher) / 3, torch.randn(24, 4, generator=teacher)
    inputs = torch.randn(count, 16, generator=rows)
    return TensorDataset(inputs, ((inputs @ first).tanh() @ second).argmax(1), torch.arange(count))


def classifier():
    return nn.Sequential(nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 4))


@torch.no_grad()
def table_loss(model):
    inputs, classes, _ = table(50_000, 9).tensors
    return functional.cross_entropy(model(inputs), classes).item()
