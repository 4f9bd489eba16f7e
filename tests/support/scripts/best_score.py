"""Keeps its best score in a global, and an epoch's sums in a function. `plain` runs it without Holdfast."""

import sys

import torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
loader = torch.utils.data.DataLoader(torch.randn(20, 4), 4)
run = None
if sys.argv[1] != "plain":
    import holdfast

    run = holdfast.protect(model, optimizer)


def train():
    total, count = torch.zeros(()), 0
    for _, x in run.batches(loader) if run else enumerate(loader):
        loss = (model(x) - x.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.detach()
        count += 1
    return total.item() / count


best = float("inf")
means = []
for epoch in run.epochs(5) if run else range(5):
    means.append(train())
    if (score := abs(epoch - 1) + means[-1] / 100) < best:
        best, best_epoch = score, epoch
        torch.save(model.weight.tolist(), "best.pt")
print(best, best_epoch, means, torch.load("best.pt"))
