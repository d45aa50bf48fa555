"""A classifier with epochs, a scheduler, a best checkpoint and a resume. The marked lines are all that diloco changes.

diloco launch --learners 2 --out run examples/classifier.py --epochs 4
python examples/classifier.py --epochs 6 --resume    # It continues from last.pt, here without diloco's launcher.
"""

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import diloco  # <- diloco

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4, help="of all learners together")
parser.add_argument("--resume", action="store_true", help="continue from last.pt")
options = parser.parse_args()
device = "cuda" if torch.cuda.is_available() else "cpu"

torch.manual_seed(0)
inputs = torch.randn(22_000, 16, device=device)
classes = (torch.sin(inputs[:, :4]) + inputs[:, 4:8] * inputs[:, 8:12]).argmax(dim=1)
loader = DataLoader(TensorDataset(inputs[2000:], classes[2000:]), batch_size=64, shuffle=True)

model = nn.Sequential(nn.Linear(16, 256), nn.GELU(), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 4)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
optimizer = diloco.DiLoCoOptimizer(optimizer, model)  # <- diloco
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.3)
start, best = 0, {"accuracy": 0.0}  # <- diloco keeps a dictionary, and could not keep a plain number
if options.resume:
    saved = torch.load("last.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])
    start, best = saved["epoch"] + 1, saved["best"]

for epoch in optimizer.epochs(options.epochs, loader, start=start, keep=best):  # <- diloco
    total = 0.0
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    scheduler.step()

    for _ in optimizer.pause():  # <- diloco
        with torch.no_grad():
            accuracy = (model(inputs[:2000]).argmax(dim=1) == classes[:2000]).float().mean().item()
        print(f"epoch {epoch}: training loss {total / len(loader):.3f}, held-out accuracy {accuracy:.1%}")
        if accuracy > best["accuracy"]:
            best["accuracy"] = accuracy
            torch.save(model.state_dict(), "best.pt")
        states = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
        torch.save(states | {"epoch": epoch, "best": best}, "last.pt")

print(f"The best accuracy was {best['accuracy']:.1%}.")
