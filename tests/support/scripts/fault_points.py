"""A DDP or FSDP2 script with fault points throughout a step."""

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import holdfast

from support.shared_gpus import share_gpus_if_needed

WIDTH = 24


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--until", type=Path, help="steps take 0.3 s until that file is there")
    parser.add_argument("--sharded", action="store_true", help="FSDP2")
    parser.add_argument("--zero", action="store_true", help="ZeRO-1, with the point `exchange` after the local update")
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--backend", default="gloo")
    parser.add_argument("--await-standbys", action="store_true", help="wait for them in the fourth step")
    parser.add_argument("--hold", type=int, default=0, help="the setup keeps this many bytes, and frees as many")
    parser.add_argument("--meet", type=int, help="this step begins once all ranks have recorded the one before")
    return parser.parse_args()


def make_model(arguments: argparse.Namespace, device: torch.device) -> nn.Module:
    """DDP's ranks start from different weights, so a replacement depends on the broadcast."""
    seed = [1234 if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(seed, device=device)
    torch.manual_seed(seed[0] + (0 if arguments.sharded else dist.get_rank()))
    blocks = [
        nn.Sequential(nn.Linear(WIDTH, 50), nn.BatchNorm1d(50), nn.GELU(), nn.Dropout(0.1), nn.Linear(50, WIDTH))
        for _ in range(3)
    ]
    model = nn.Sequential(*blocks).to(device)
    if not arguments.sharded:
        return DistributedDataParallel(model, bucket_cap_mb=0.005)
    mesh = dist.init_device_mesh(device.type, (dist.get_world_size(),))
    for block in blocks:
        fully_shard(block, mesh=mesh)
    return fully_shard(model, mesh=mesh)


class FaultPoints:
    """Adds the points `forward` and `backward` between two blocks."""

    def __init__(self, run: holdfast.Protected, model: nn.Module) -> None:
        self._run = run
        list(getattr(model, "module", model).children())[1].register_forward_hook(self._after_block)

    def at(self, point: str, number: int = -1) -> None:
        self._run._implementation._session.injector.at(point, self._run.step + 1, number)

    def _after_block(self, block: nn.Module, inputs: Any, output: torch.Tensor) -> None:
        if output.requires_grad:
            self.at("forward")
            output.register_hook(lambda gradient: self.at("backward"))


def await_standbys(events: Path) -> None:
    while '"warm_standbys"' not in events.read_text():
        time.sleep(0.02)


def save(out: Path, states: dict[str, Any]) -> None:
    dist.barrier()
    local = tree_map(lambda one: one.to_local() if isinstance(one, DTensor) else one, states)
    local = tree_map(lambda one: one.cpu() if torch.is_tensor(one) else one, local)
    out.mkdir(parents=True, exist_ok=True)
    torch.save(local, out / f"state{dist.get_rank()}.pt")
    (out / f"seen{dist.get_rank()}.json").write_text(json.dumps({"pid": os.getpid(), "place": []}))


def main() -> None:
    arguments = parse()
    share_gpus_if_needed()
    device = torch.device("cpu" if arguments.device == "cpu" else f"{arguments.device}:{os.environ['LOCAL_RANK']}")
    if device.type != "cpu":
        torch.accelerator.set_device_index(device.index)
        torch.use_deterministic_algorithms(True)
    dist.init_process_group(arguments.backend)
    _held = [torch.empty(arguments.hold, dtype=torch.uint8, device=device) for _ in range(2)].pop()
    model = make_model(arguments, device)
    if arguments.zero:
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-2)
        optimizer.optim.register_step_post_hook(lambda *_: points.at("exchange"))
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.97)
    data = TensorDataset(torch.randn(224, WIDTH, generator=torch.Generator().manual_seed(5)), torch.arange(224))
    loader = DataLoader(data, 8, sampler=DistributedSampler(data, seed=3))
    run = holdfast.protect(model, optimizer, scheduler)
    points = FaultPoints(run, model)
    seen = run.memory.setdefault("seen", [])
    for step, (x, indices) in run.batches(loader, until=arguments.steps):
        if step == 3 and arguments.await_standbys:
            await_standbys(arguments.out.parent / "events.jsonl")
            torch.empty(arguments.hold * 3 // 2, dtype=torch.uint8, device=device)
        if arguments.until is not None and not arguments.until.exists():
            time.sleep(0.3)
        if step + 1 == arguments.meet and not run._implementation._session.identity.incarnation:
            run._implementation._snapshots.just_in_time._label()
            dist.all_reduce(met := torch.ones(1, device=device))
            met.item()
        x = x.to(device)
        loss = (model(x) - x.sin()).square().mean()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        points.at("optimizer")
        optimizer.step()
        points.at("applied")
        scheduler.step()
        optimizer.zero_grad()
        dist.all_reduce(total := loss.detach().clone())
        seen.append([step, *indices.tolist()])
        run.memory[f"loss {step % 5}"] = total  # Not read here, so that the host runs ahead of a device.
        if step % 2:
            model.eval()
            with torch.no_grad():
                run.memory["score"] = model(x).sum()
            model.train()
        points.at("evaluation")
    local = optimizer.optim if arguments.zero else optimizer
    states = {"model": model.state_dict(), "optimizer": local.state_dict(), "scheduler": scheduler.state_dict()}
    save(arguments.out, states | run.memory)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
