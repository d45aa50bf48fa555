"""A classifier with epochs, a scheduler and a DataLoader, before it has met diloco."""

import torch
from common import classifier, fact, pace, table, table_loss
from torch.utils.data import DataLoader

EPOCHS = 6
loader = DataLoader(table(9600, 0), batch_size=96, shuffle=True)
torch.manual_seed(0)
model = classifier()
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
for epoch in range(EPOCHS):
    total = 0.0
    for inputs, classes, numbers in loader:
        loss = torch.nn.functional.cross_entropy(model(inputs), classes)
        optimizer.zero_grad()
        loss.backward()
        pace()
        fact(epoch=epoch, rate=optimizer.param_groups[0]["lr"], samples=numbers.tolist())
        optimizer.step()
        total += 1.0
    scheduler.step()
    fact(mean=total / len(loader))
torch.save(model.state_dict(), "classifier.pt")
fact(ended=table_loss(model))
