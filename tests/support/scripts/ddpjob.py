"""An ordinary DistributedDataParallel or FSDP2 script with its own training loop, protected with protect()."""

import argparse
import json
import os
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, Dataset, DistributedSampler, default_collate

import holdfast
from holdfast.proto.lease import Word

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

PLACE = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")


class Pairs(Dataset[tuple[torch.Tensor, torch.Tensor, int]]):
    """Fixed random inputs, and a target that can be learnt."""

    def __init__(self, size: int, width: int) -> None:
        generator = torch.Generator().manual_seed(5)
        self.inputs = torch.randn(size, width, generator=generator)
        self.targets = self.inputs.sin().sum(1, keepdim=True)

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor, int]:
        return self.inputs[index], self.targets[index], index


def main() -> None:  # noqa: C901
    """Train. Each rank writes its progress, and at the end its weights, optimizer state, losses and samples."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--end", type=int, help="stop after this step; the schedule is that of --steps")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--accumulate", type=int, default=1, help="batches to an update")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--sharded", action="store_true", help="FSDP2")
    parser.add_argument("--columns", action="store_true", help="FSDP2 shards matrices along their last dim")
    parser.add_argument("--until", type=Path, help="steps take 0.3 s until that file is there")
    parser.add_argument("--workers", type=int, default=0, help="processes that load batches")
    parser.add_argument("--stay", default=":-1", metavar="PLACE:STEP", help="rank 0 waits there to be ended")
    parser.add_argument("--patience", type=float, metavar="S", help="it continues this long after the job is stopped")
    parser.add_argument("--saves", type=Path, help="the script's own folder for checkpoints, of each 40th step")
    parser.add_argument("--bucket-mb", type=float, help="DDP's bucket_cap_mb")
    parser.add_argument("--build", action="store_true", help="construct the model with holdfast.build()")
    parser.add_argument("--own-state", choices=("PowerSGD", "tensor"), help="state that each rank has for itself")
    parser.add_argument("--bad", type=int, help="in this step, the batch of the last rank always contains a NaN")
    parser.add_argument("--skip", action="store_true", help="skip_nonfinite")
    parser.add_argument(
        "--every", type=lambda text: text if text == "auto" else int(text), default=1, help="steps between snapshots"
    )
    parser.add_argument("--skip-no-snapshot", action="store_true", help="even if the coordinator is starved")
    arguments = parser.parse_args()
    if arguments.skip_no_snapshot:
        from support.pacing import skip_no_snapshot

        skip_no_snapshot()
    place, _, at = arguments.stay.partition(":")
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    stays = int(at) if rank == 0 else -1
    torch.manual_seed(7 if arguments.sharded else 100 + rank)
    width = arguments.width

    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(width, width), nn.GELU(), nn.Dropout(0.1), nn.Linear(width, 1))

    model = holdfast.build(make) if arguments.build else make()
    buckets = {"bucket_cap_mb": arguments.bucket_mb}
    along = (
        {"shard_placement_fn": lambda one: torch.distributed.tensor.Shard(one.dim() - 1)} if arguments.columns else {}
    )
    wrapped = fully_shard(model, **along) if arguments.sharded else DistributedDataParallel(model, **buckets)
    torch.manual_seed(100 + rank)
    optimizer = torch.optim.AdamW(wrapped.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps)
    data = Pairs(500, width)
    sampler: DistributedSampler[Any] = DistributedSampler(data, seed=3)
    loaded = 0

    def collate(samples: list[Any]) -> Any:
        """A worker process has a stale copy of `run`, and loads several steps ahead of it."""
        nonlocal loaded
        loaded = max(loaded, run.step)
        comes_to("loading", loaded)
        loaded += 1
        return default_collate(samples)

    loader = DataLoader(data, batch_size=8, sampler=sampler, num_workers=arguments.workers, collate_fn=collate)
    disk = {"checkpoint_dir": arguments.saves, "checkpoint_every": 40} if arguments.saves else {}
    if arguments.own_state == "PowerSGD":
        wrapped.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)
    large = [torch.ones(5 << 20, dtype=torch.uint8)] if arguments.own_state == "tensor" else []
    run = holdfast.protect(
        wrapped, optimizer, scheduler, *large, every=arguments.every, skip_nonfinite=arguments.skip, **disk
    )
    arguments.out.mkdir(parents=True, exist_ok=True)
    told = (arguments.out / f"told{rank}").open("w")

    def comes_to(point: str, step: int) -> None:
        run._implementation._session.injector.at(point, step)
        if (point, step) == (place, stays):
            print("stays", file=told, flush=True)
            while arguments.patience and not run._implementation._session.lease.page.get(Word.STOP_REQUEST):
                time.sleep(0.02)
            threading.Event().wait(arguments.patience)

    losses, seen = run.memory.setdefault("losses", []), run.memory.setdefault("seen", [])
    scores = run.memory.setdefault("scores", [])
    for step, (x, y, indices) in run.batches(loader, until=arguments.end or arguments.steps):
        print(run.step, file=told, flush=True)
        if arguments.until is not None and not arguments.until.exists():
            time.sleep(0.3)
        if arguments.saves and step == 36:
            from support.pacing import await_saver

            await_saver(run._implementation._session.identity.saver, rank)
        comes_to("forward", step)
        if step + 1 == arguments.bad and rank == dist.get_world_size() - 1:
            x[0, 0] = torch.nan
        loss = nn.functional.mse_loss(wrapped(x), y)
        comes_to("backward", step)
        loss.backward()
        comes_to("optimizer", step)
        if (step + 1) % arguments.accumulate == 0:
            optimizer.step()
            comes_to("applied", step)
            scheduler.step()
            optimizer.zero_grad()
        wrapped.eval()
        with torch.no_grad():
            predicted = wrapped(x)
            comes_to("evaluation", step)
            scores.append(nn.functional.mse_loss(predicted, y).item())
        wrapped.train()
        losses.append(loss.item())
        seen += [step, *indices.tolist()]
    states = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
    whole = tree_map(lambda each: each.full_tensor() if isinstance(each, DTensor) else each, states)
    torch.save(whole, arguments.out / f"state{rank}.pt")
    where = [int(os.environ.get(name, 0)) for name in PLACE]
    noted = {"losses": losses, "scores": scores, "seen": seen, "place": where}
    if arguments.bucket_mb:
        noted["buckets"] = len(wrapped.reducer._get_zeros_like_grad_buckets())
    (arguments.out / f"seen{rank}.json").write_text(json.dumps(noted))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
