"""Idioms of public training scripts that no state_dict() covers. Each has its own network, named after it."""

import argparse
from pathlib import Path

import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader

import holdfast

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

NAMES = ("plain", "strides", "scheduled_first", "thawed", "group", "accumulates", "polluted", "mode", "nth", "shrunk")


def main() -> None:
    """Train on one rank, with 15 steps per epoch."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int)
    parser.add_argument("--unkept", action="store_true", help="also state that protect() is not given")
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    nets = {name: nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Dropout(0.1)) for name in NAMES}
    nets["strides"].to(memory_format=torch.channels_last)
    nets["thawed"][0].requires_grad_(False)
    trained = {name: (net[1] if name == "group" else net).parameters() for name, net in nets.items()}
    optimizers = {name: torch.optim.AdamW(trained[name], 1e-2, fused=name == "strides") for name in NAMES}
    scheduler = StepLR(optimizers["scheduled_first"], 1, 0.5)
    loader = DataLoader(torch.randn(30, 3, 4, 4), 2, shuffle=True)
    validation = DataLoader(torch.randn(2), num_workers=1, persistent_workers=True, shuffle=True)
    run = holdfast.protect(*optimizers.values(), scheduler, **nets)
    nets["shrunk"][0].bias.data.mul_(0.5)
    late = StepLR(optimizers["plain"], 5) if arguments.unkept else None
    sums, zeros = run.memory.setdefault("sums", []), torch.zeros(1)
    for epoch in run.epochs(arguments.steps // len(loader)):
        scheduler.step()
        run.memory["sum"], run.memory["hidden"] = 0.0, zeros
        nets["shrunk"][0].weight.data.mul_(0.9)
        if epoch == 1:
            nets["thawed"].requires_grad_(True)
            nets["mode"][1].eval()
            nets["mode"][2].p = 0.3
            optimizers["group"].add_param_group({"params": nets["group"][0].parameters(), "lr": 0.1})
        for step, x in run.batches(loader):
            for name, net in nets.items():
                (loss := net(x).sin().sum()).backward()
                if name == "accumulates" and step % 7:
                    continue
                if name != "nth" or run.batch % 7 == 0:
                    optimizers[name].step()
                net.zero_grad()
            nets["polluted"](x).sum().backward()
            run.memory["hidden"] = run.memory["hidden"] + loss.detach()
            run.memory["sum"] += loss.item()
            if late is not None:
                late.step()
                nets["plain"].calls = step
        sums.append([run.memory["sum"], *(x.item() for x in validation)])
    arguments.out.mkdir()
    torch.save([run.memory, {name: net.state_dict() for name, net in nets.items()}], arguments.out / "state0.pt")
    (arguments.out / "seen0.json").write_text('{"place": []}')


if __name__ == "__main__":
    main()
