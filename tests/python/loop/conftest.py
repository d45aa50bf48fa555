import pytest
from looping import Site

START = """
import copy, os, numpy as np, torch, diloco
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, random_split
from common import classifier, fact, pace, table, table_loss
model = classifier()
def wrapped(lr=2e-3):
    return diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr), model)
def backward(batch=None):
    inputs, classes, _ = batch or table(16, torch.randint(10**9, ()).item()).tensors
    torch.nn.functional.cross_entropy(model(inputs), classes).backward()
    pace()
def train(batch=None):
    backward(batch)
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.fixture
def site(program, tmp_path):
    return lambda source: Site(program, tmp_path / "site", START + source)
