"""A small job that is right, or has one of the mistakes that make a recovery change its result."""

import sys
import threading
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

import holdfast

MISTAKES = ("scheduler", "generator", "loader", "counter", "no loss", "average")
hidden = threading.local()
"""Nothing in another library's object is restored, unless protect() gets it."""


def main():
    mistake = sys.argv[1]
    torch.manual_seed(0)
    model = nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    hidden.count = 0
    hidden.scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 30)
    hidden.noise = torch.Generator().manual_seed(1)
    order = torch.Generator().manual_seed(time.time_ns() if mistake == "loader" else 2)
    loader = DataLoader(torch.randn(64, 8), batch_size=4, shuffle=True, generator=order)
    kept = [hidden.scheduler] if mistake not in ("scheduler", "no loss") else []
    kept += [hidden.noise] if mistake != "generator" else []
    run = holdfast.protect(model, optimizer, *kept)
    run.memory.setdefault("average", torch.zeros(8))
    for step, x in run.batches(loader, until=30):
        count = hidden.count = hidden.count + 1 if mistake in ("counter", "average") else step + 1
        noise = torch.randn(4, 8, generator=hidden.noise)
        loss = model(x + noise / (1 if mistake == "average" else count)).square().mean()
        loss.backward()
        optimizer.step()
        hidden.scheduler.step()
        optimizer.zero_grad()
        run.memory["average"] += model.bias.detach() / count
        if step == 4:
            torch.save(model.state_dict(), "own.pt")
        time.sleep(float(sys.argv[2]))
        if mistake != "no loss":
            run.commit(loss.item())


if __name__ == "__main__":
    main()
