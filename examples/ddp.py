"""Train a byte-level decoder with DistributedDataParallel, protected by Holdfast.

    holdfast run --nproc-per-node 2 examples/ddp.py          kill any rank, and training resumes at the same step
    TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --standalone --nproc-per-node 2 --max-restarts 10 examples/ddp.py

Only the three lines that use `holdfast` or `run` differ from an ordinary DDP script.
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import holdfast
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.examples.text import TextDataset, load_tokens


def main() -> None:
    """Train; rank 0 prints the loss and writes the weights."""
    parser = argparse.ArgumentParser(description="Train a byte-level decoder with DDP.")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch-size", type=int, default=8, help="sequences per rank (default: 8)")
    parser.add_argument("--out", type=Path, help="file for the final weights")
    arguments = parser.parse_args()

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    preset = PRESETS["tiny"]
    model = nn.Sequential(*(make() for make in build_layers(preset)))
    replicated = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(replicated.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps)
    data = TextDataset(load_tokens(), preset.context, "train")
    loader = DataLoader(data, batch_size=arguments.batch_size, sampler=DistributedSampler(data))

    run = holdfast.protect(replicated, optimizer, scheduler)
    for step, (tokens, targets) in run.batches(loader, until=arguments.steps):
        error = loss(replicated(tokens), targets)
        error.backward()
        nn.utils.clip_grad_norm_(replicated.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if rank == 0 and step % 20 == 0:
            print(f"step {step:4}  loss {error.item():.4f}", flush=True)

    if rank == 0 and arguments.out is not None:
        torch.save(model.state_dict(), arguments.out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
