"""A typical script: it shards its data, trains by epochs, and validates and lowers the learning rate after each."""

import argparse
import json
import random
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

import holdfast


def main() -> None:
    """Each rank writes its weights, the data that it saw and the random numbers that it drew."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=60, help="15 to an epoch")
    parser.add_argument("--late", action="store_true", help="wrap the model when it is protected already")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    unseeded = [random.random(), np.random.rand(), torch.rand(1).item()]
    dist.init_process_group("gloo")
    torch.manual_seed(3)
    model = plain = nn.Sequential(nn.Linear(1, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.1), nn.Linear(8, 1))
    if not arguments.late:
        model = DistributedDataParallel(plain)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    run = holdfast.protect(model, optimizer, scheduler)
    assert run.memory.setdefault("unseeded", unseeded) == unseeded, "a rank that starts again draws other numbers"
    if arguments.late:
        model = DistributedDataParallel(plain)
    data = TensorDataset(torch.arange(320.0).reshape(-1, 1) / 320)
    training, validation = random_split(data, [240, 80])
    loader = DataLoader(training, batch_size=8, sampler=DistributedSampler(training))
    seen = run.memory.setdefault("seen", [])
    for epoch in run.epochs(arguments.steps // len(loader)):
        shift = torch.rand(1)
        model.train()
        for step, (x,) in run.batches(loader):
            loss = (model(x + shift) - x.sin()).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            seen += [step, epoch, shift.item(), loss.item(), *x.flatten().tolist()]
        scheduler.step()
        model.eval()
        with torch.no_grad():
            seen += [plain(x).item() + torch.rand(1).item() for (x,) in DataLoader(validation)]
        run._implementation._session.injector.at("applied", run.step)
    arguments.out.mkdir(parents=True, exist_ok=True)
    states = {"model": plain.state_dict(), "optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
    torch.save(states, arguments.out / f"state{dist.get_rank()}.pt")
    (arguments.out / f"seen{dist.get_rank()}.json").write_text(json.dumps({"seen": seen, "place": []}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
