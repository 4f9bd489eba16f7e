"""A small job that is right, or has one of the mistakes that make a recovery change its result."""

import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

import holdfast

MISTAKES = ("scheduler", "generator", "loader", "counter", "no loss", "average")
count = 0


def main():
    global count
    mistake = sys.argv[1]
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 30)
    noise = torch.Generator().manual_seed(1)
    order = torch.Generator().manual_seed(time.time_ns() if mistake == "loader" else 2)
    loader = DataLoader(torch.randn(64, 8), batch_size=4, shuffle=True, generator=order)
    kept = [scheduler] if mistake not in ("scheduler", "no loss") else []
    kept += [noise] if mistake != "generator" else []
    run = holdfast.protect(model, optimizer, *kept)
    run.memory.setdefault("average", torch.zeros(8))
    for step, x in run.batches(loader, until=30):
        count = count + 1 if mistake in ("counter", "average") else step + 1
        loss = model(x + torch.randn(4, 8, generator=noise) / (1 if mistake == "average" else count)).square().mean()
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        run.memory["average"] += model.bias.detach() / count
        if step == 4:
            torch.save(model.state_dict(), "own.pt")
        time.sleep(float(sys.argv[2]))
        if mistake != "no loss":
            run.commit(loss.item())


if __name__ == "__main__":
    main()
